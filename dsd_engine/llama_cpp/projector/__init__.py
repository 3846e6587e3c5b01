"""A GGUF model's multimodal projector (`mmproj`), which llama.cpp's mtmd library runs in a worker process of the client."""
