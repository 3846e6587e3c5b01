"""Serves a model as Ollama stores it: the layers of its manifest, its Go template, and its dialects of GGUF.

Start at `layers.py`, which opens such a model. `go_template.py` translates its chat template to Jinja, and `dialects.py`
recognises the files that only Ollama can load. `dsd_engine/weights/hub/ollama.py` reads the manifests.
"""
