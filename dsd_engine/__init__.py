"""Runs a model, and knows no session.

Start at `model/interface.py`, which both backends implement: `llama_cpp/` for GGUF files, and `pytorch/` for safetensors
checkpoints. `loader/` finds a model by its name and chooses its backend, and `weights/` fetches, cuts and stores its files.
`chat/` reads its chat template, `grammar/` does constrained decoding, and `gpu_check/` tests a GPU.
"""
