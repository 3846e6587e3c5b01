"""Numerical errors: of compressed hidden states, of a quantised KV cache, and between honest machines."""
