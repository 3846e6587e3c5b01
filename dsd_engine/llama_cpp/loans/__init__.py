"""GPU memory that a KV cache lends to other processes while it does not need it, and reclaims when it does.

Start at `drafter.py`, which has the protocol of file locks and the loan to a draft model. `projector.py` has the loan to a
multimodal projector.
"""
