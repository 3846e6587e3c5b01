"""Serves a model as Ollama stores it: the layers of its manifest, its Go template, and its dialects of GGUF."""
