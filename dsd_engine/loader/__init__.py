"""The llama.cpp and PyTorch backends, and the choice between them by a model's name."""
