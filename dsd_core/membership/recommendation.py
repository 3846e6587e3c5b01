"""The drafter that a swarm recommends: an operator names it, and the other nodes of that model pass it on."""

from collections import Counter
from collections.abc import Iterable

from dsd_core.membership.record import ModelIdentity, PeerRecord, Role, is_same_model

WITHDRAWN = "none"
"""Recommended in place of a drafter, to replace a recommendation that other nodes still pass on."""


def recommended_drafter(records: Iterable[PeerRecord], model: ModelIdentity) -> str:
    """Return the most common recommendation for `model`, or "". Inherited ones count only if there is no other."""
    holdings = [record.holding for record in records if record.role is Role.TARGET and is_same_model(record.holding, model)]
    votes = Counter((holding.drafter_is_inherited, holding.drafter) for holding in holdings if holding.drafter)
    ranked = sorted((is_inherited, -count, name) for (is_inherited, name), count in votes.items())
    return ranked[0][-1] if ranked else ""
