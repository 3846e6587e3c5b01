"""Converts safetensors checkpoints to GGUF and quantises them locally, for the llama.cpp backend.

Start at `file.py`, a virtual GGUF file whose byte ranges are converted on demand. `architectures.py` maps the settings and
tensor names, which `qwen35.py` and `qwen4exp.py` extend to Qwen's hybrids. `source.py` gathers a tensor's rows, and
`numbers.py` quantises them. `encoders.py` converts models for embeddings and reranking, and `vision.py` a projector.
`staging.py` keeps an adapter's base on the disk, for the next adapter.
"""
