"""Hybrid and recurrent models on llama.cpp: rollback by state checkpoints and replay."""
