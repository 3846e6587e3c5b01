"""The llama.cpp backend: runs spans and tokenizers of GGUF models on the unpatched library, in a worker process."""
