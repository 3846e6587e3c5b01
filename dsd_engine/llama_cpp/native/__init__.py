"""Finding, checking and loading llama.cpp's shared libraries."""
