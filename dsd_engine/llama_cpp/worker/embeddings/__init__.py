"""The worker's side of an embedding or reranking model.

Start at `server.py`, which describes the requests. `inputs.py` tokenizes the texts, and `token_types.py` adds BERT's token
types, which llama.cpp lacks. The parent's side is `dsd_engine/llama_cpp/embeddings/`.
"""
