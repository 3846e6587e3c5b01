"""Embedding and reranking models, each whole in a worker (`worker/embeddings/`): `source.py` finds one, `client.py` asks."""
