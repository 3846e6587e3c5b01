"""Patterns for llama.cpp's names of the tensors that can stay in host memory."""

EXPERTS = r"\.ffn_(up|down|gate|gate_up)_(ch)?exps"
"""A pattern for the names of the routed experts' tensors."""
FEED_FORWARD = r"\.ffn_(up|down|gate)\."
"""The pattern of a dense layer's feed-forward matrices, which llama.cpp's `--n-cpu-ffn` keeps in host memory."""
