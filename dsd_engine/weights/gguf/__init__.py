"""The GGUF file format: parsing, partial downloads, conversion from safetensors, and splitting into spans of layers."""
