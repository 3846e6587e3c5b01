"""The code that runs only in a worker process, which holds llama.cpp. Nothing outside this folder imports it.

`../ipc/process.py` starts the process and sends it requests. What both sides need lies in `../ipc/` or `../native/`.

Start at `__main__.py`, and then read `context.py`, which holds a span's weights and its KV cache (`kv_cache.py`).
`graph_runner.py` runs the graph in pieces, between which `pass_tensors.py` reads and writes hidden states. `sampler.py`
verifies, samples and drafts in the last stage's one request per pass.

`graph_keys.py` keeps CUDA graphs, `expert_cache.py` sets up the expert cache, and `tensor_placement.py` does the offloading.
`linked_pass.py` and `link/` take late inputs, `saved_prefixes.py` holds swapped prefixes, and `batch_invariance.py` gives
batch invariance on a CPU.
"""
