"""A GGUF model's tokenizer and chat template."""
