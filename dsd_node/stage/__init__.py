"""A pipeline stage: continuous batching, chunked prefill, KV cache allocation and prefix caching."""
