"""Embeddings and reranking on this machine, for the SDK and the gateway.

Start at `embedder.py`, which loads a model at its first request and unloads it when it is idle. `batching.py` lets the waiting
requests share passes. The routes are in `dsd_client/gateway/embeddings/`, and the models run in
`dsd_engine/llama_cpp/embeddings/`.
"""
