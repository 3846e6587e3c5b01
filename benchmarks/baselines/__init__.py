"""Baselines for comparison: transformers, llama.cpp and DSD's first release."""
