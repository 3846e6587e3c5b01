"""Baselines for comparison: llama.cpp in one process, and with its RPC."""
