"""The traffic that a peer advertises, so that placement can price its links and its prefix cache."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from dsd_core.membership.ids import Handle

MAX_DISTANT_PEERS = 7
"""The most links in a record: those to all the others of a small swarm."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """A row's transfer time is that of its hidden states, in the format that a session would use on the link."""

    row_seconds: Mapping[Handle, float] = field(default_factory=dict, hash=False)
    """A row's transfer time to each distant peer. Peers on the same LAN are not listed."""
    usual_row_seconds: float = 0.0
    """A row's transfer time to a distant peer that is not listed."""
    cache_seconds: float = 0.0
    """How long the peer would take to prefill again the conversations in its prefix cache."""
    has_user: bool = False
    """Requests regularly come from the peer's own machine or LAN."""
