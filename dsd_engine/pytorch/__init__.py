"""The PyTorch backend, which serves safetensors checkpoints with the layers of transformers.

Start at `span.py`, which runs a range of layers. `decoder.py` loads them, and `families.py` lists the supported models.
`batch.py` joins the sessions of a pass. `attention.py` has tree attention, over the KV cache of `kv_cache.py` and `slots.py`.
`cuda_graphs.py` captures and replays the piecewise CUDA graphs that `graph_plan.py` chooses.
"""
