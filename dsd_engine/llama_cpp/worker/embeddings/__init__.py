"""The worker's side of an embedding or reranking model."""
