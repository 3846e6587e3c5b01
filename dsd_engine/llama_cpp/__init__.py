"""The llama.cpp backend: runs spans and tokenizers of GGUF models on the unpatched library, in a worker process.

Start at `span.py`, which runs a range of layers. `native/` loads the library, which `worker/` holds in a subprocess behind
`ipc/`. `planning/` measures what is known before a load, and `passes/` prepares each forward pass.

`kv_cache/` records what the KV cache holds, `cache_sizing.py` resizes it, and `shared_cache.py` does the swapping of prefixes
to host memory. `sliding_window.py` and `recurrent/` serve sliding-window and hybrid models. `expert_cache.py` has the GPU's
expert cache, `heads/` the draft heads, and `link/` the connections between two nodes' workers. `drafter/`, `projector/` and
`embeddings/` run in the client.
"""
