"""Reduce a request's token limit when the stages lack the KV capacity for it."""

from dsd_core.errors import OutOfCapacity


def reduced_capacity(full: OutOfCapacity, most: int, enough: int) -> int:
    """Return the token count to retry with: half of the refused `most`, but at least `enough`.

    Re-raise `full` if it has a retry hint, if generation had already begun, or if the count cannot be reduced.
    """
    if full.retry_after is not None or full.token_ids or most <= enough:
        raise full
    return max(enough, most // 2)
