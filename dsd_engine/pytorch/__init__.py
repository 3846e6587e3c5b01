"""The PyTorch backend, which serves safetensors checkpoints with the layers of transformers.

Start at `span.py`, which runs a range of layers. `decoder.py` loads them, and `families.py` lists the supported models.
`attention.py` has tree attention, over the KV cache of `kv_cache.py` and `slots.py`.
"""
