"""The GGUF file format: parsing, partial downloads, conversion from safetensors, and splitting into spans of layers.

Start at `format.py`, and then read `cuts.py`, which splits a model by the rules in `families.py`. `span_file.py` makes a span a
file that llama.cpp loads like any model, and `span_files.py` caches those files. `draft_heads.py` and `projector_file.py`
recognise a model's companions, and `rope_scaling.py` has YaRN.
"""
