"""The block of masked tokens that a DFlash or DSpark head fills in with one pass."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Block:
    """The last chosen token, followed by `mask_token` up to `rows` rows."""

    rows: int
    mask_token: int
    first_draft: int
    """The row whose logits are those of the first draft: 1 if each row predicts its own token, 0 if the next."""
    is_causal: bool = False
    follows_best: bool = False
    """Whether each row's logits assume the likeliest token of the row before, as in DSpark."""
    candidates: int = 0
    """The tokens for each row among which DFlash 2 scores all pairs of neighbours; 0 for other heads."""
