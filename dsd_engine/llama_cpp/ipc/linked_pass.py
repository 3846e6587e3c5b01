"""The request for a pass that uses a link to another worker. `worker/linked_pass.py` describes the messages."""

from collections.abc import Sequence
from typing import NamedTuple

LINKED, MISSING = "linked", "missing"


class LinkedPass(NamedTuple):
    kind: str
    session: str
    """The session's id in hexadecimal."""
    parent: int
    rows: int
    target: int
    """The link that gets the result, or 0."""
    source: int = 0
    """The link from which the inputs come, or 0 if the request has them."""
    wait: int = 0
    vocab_size: int = 0
    end_tokens: Sequence[int] = ()
