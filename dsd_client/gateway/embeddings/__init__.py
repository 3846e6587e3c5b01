"""The routes /v1/embeddings, in OpenAI's format, and /v1/rerank, in that of Cohere and Jina.

Start at `routes.py`. These requests need no node, since `dsd_client/embeddings/` computes them on this machine.
"""
