"""The pure decision logic of speculative decoding. It uses no clock, randomness, sockets or tensors."""
