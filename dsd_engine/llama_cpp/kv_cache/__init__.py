"""The parent's record of what is in llama.cpp's KV cache, and for which session."""
