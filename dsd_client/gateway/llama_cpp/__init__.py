"""The native routes of llama.cpp's server: /completion, /infill, and the tokenizer's, which vLLM has too."""
