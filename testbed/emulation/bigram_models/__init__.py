"""Models of true size with random weights, whose drafts are mostly right, for a real GPU.

The embedding dominates the hidden states, so the next token depends mostly on the current one. Every layer still computes in
full, and disturbs the logits by so much that about three drafts in four should be accepted.

Start at `logits.py`, which has what both formats share. `checkpoint.py` writes safetensors, and `gguf.py` GGUF.
"""
