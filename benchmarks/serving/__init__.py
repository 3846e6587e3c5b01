"""The llama.cpp backend, constrained decoding and prefix caching, on real models."""
