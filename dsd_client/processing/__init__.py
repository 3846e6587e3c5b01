"""Input and output processing: from text and images to token ids, and from token ids to text. Nothing here contacts a peer.

Start at `target_model.py`, which has the tokenizer. `detokenizer.py` does incremental detokenization. `token_cache.py` keeps
the token ids of earlier turns, so that host work grows only with a turn's new tokens. `images/` encodes images, `output/`
parses a completion, and `results.py` has the types that a request returns.

User text never becomes a control token (`control_tokens.py`).
"""
