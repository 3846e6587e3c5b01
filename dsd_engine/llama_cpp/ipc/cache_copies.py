"""The ids and sizes with which the parent plans the worker's copies between the KV cache and host memory."""

FIRST_HOST_SEQUENCE = 256
"""The first id that llama.cpp cannot give a sequence. Ids from it on name checkpoints."""
MAX_PIECE_TOKENS = 1024
"""The most tokens of one copy. A piece is briefly in host memory twice."""
SWAP_BLOCK_TOKENS = 1024
"""Tokens per block of a swapped-out prefix, so that a short prefix can be restored without the rest."""


def swap_block_tokens(window: int, wanted: int = SWAP_BLOCK_TOKENS) -> int:
    """Return the tokens per swap block, `wanted` if possible, for a sliding window of `window` tokens (0: no window).

    llama.cpp does not save cells outside the last token's window, but a truncated prefix needs them again.
    """
    return window if window % wanted else wanted
