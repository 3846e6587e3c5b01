"""Converts safetensors checkpoints to GGUF and quantises them locally, for the llama.cpp backend.

Start at `file.py`, a virtual GGUF file whose byte ranges are converted on demand. `architectures.py` maps the settings and
tensor names, `source.py` converts rows, and `numbers.py` does the quantisation. `encoders.py` converts models for embeddings
and reranking, and `vision.py` a projector.
"""
