"""The PyTorch backend, which serves safetensors checkpoints with the layers of transformers."""
