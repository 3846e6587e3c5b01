"""Runs a model: finds it, loads its layers and computes forward passes.

Start at `model/interface.py`, which both backends implement: `llama_cpp/` for GGUF files, and `pytorch/` for safetensors
checkpoints. `loader/` finds a model by its name and chooses its backend, and `weights/` fetches, cuts and stores its files.
`chat/` reads its chat template, `grammar/` does constrained decoding, and `gpu_check/` tests a GPU.

The engine computes the passes that it is given, and keeps each session's KV cache (`llama_cpp/kv_cache/`,
`pytorch/kv_cache.py`). It decides nothing about sessions: continuous batching and prefix caching are in `dsd_node/stage/`, and
the schedules of speculation are in `dsd_core/speculation/schedules/`.
"""
