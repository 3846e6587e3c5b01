"""The limits and the environment of an embedding model's worker. `worker/embeddings/server.py` describes its requests."""

CONTEXT_ROWS = 512
"""The rows of the first context, of a shared pass, and of a long input's chunk. A longer input doubles the context."""
MAX_SEQUENCES = 64
"""The most inputs of one pass."""

ENVIRONMENT = {"OPENBLAS_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
"""The variables with which the worker must start (`worker/embeddings/blas.py`)."""
