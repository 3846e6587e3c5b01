"""Embedding and reranking models, each of which runs whole in a worker process.

Start at `client.py`, the handle to such a worker (`../worker/embeddings/`). `source.py` turns a model's name into a GGUF file,
which `dsd_engine/weights/gguf/conversion/encoders.py` can make from a BERT checkpoint.
"""
