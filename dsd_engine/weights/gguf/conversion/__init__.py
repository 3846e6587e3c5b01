"""Convert safetensors checkpoints to GGUF and quantise them locally, for the llama.cpp backend."""
