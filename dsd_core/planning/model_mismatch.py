"""Detects a node whose layers cannot be combined with its peers', because they hold another model or quantisation."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from dsd_core.membership.record import PeerRecord, Role, State, is_same_model
from dsd_core.planning.needs import wanted_model

MAX_NAME_CHARACTERS = 100
"""A peer's name for its model is cut to this length in messages."""


class Dimensions(Protocol):
    @property
    def num_layers(self) -> int: ...

    @property
    def hidden_size(self) -> int: ...

    @property
    def vocab_size(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Mismatch:
    """A difference between a node's model and its peers'."""

    message: str
    is_useless: bool
    """Whether the node's model lacks layers, so that no client can use the node."""
    is_outnumbered: bool
    """Whether more nodes hold the other model."""


def has_same_dimensions(one: Dimensions, other: Dimensions) -> bool:
    """Return whether two models may be quantisations or fine-tunes of one another."""
    return (one.num_layers, one.hidden_size, one.vocab_size) == (other.num_layers, other.hidden_size, other.vocab_size)


def find_mismatch(own: PeerRecord, peers: Sequence[PeerRecord]) -> Mismatch | None:
    """Compare a node's model with its peers'.

    A swarm may serve several models, so another one counts only if this node's lacks layers, or if it looks like a variant of
    this node's. It never counts if fewer nodes hold it.
    """
    if own.role is not Role.TARGET or own.is_second:
        return None
    targets = [record for record in peers if record.role is Role.TARGET and record.state is not State.DRAINING]
    allies = [own, *(record for record in targets if is_same_model(record.holding, own.holding))]
    is_useless = not covers([record.holding.span for record in allies], own.holding.num_layers)
    others = [record for record in targets if not is_same_model(record.holding, own.holding)]
    others = [record for record in others if is_useless or has_same_dimensions(record.holding, own.holding)]
    model = wanted_model(others)
    holders = [record for record in others if model and is_same_model(record.holding, model)]
    if model is None or len(holders) < len(allies):
        return None
    ours, theirs = own.holding.model[:MAX_NAME_CHARACTERS] + own.holding.settings, model.names[0][:MAX_NAME_CHARACTERS]
    theirs += model.settings
    what = "other weights of that name" if theirs == ours else repr(theirs)
    message = (
        f"this node serves {ours!r}, but the node at {holders[0].addresses[0]} serves {what}, so their layers cannot be "
        "combined; give all nodes the same --model and quantisation, or leave --model out on those that join"
    )
    return Mismatch(message, is_useless, is_outnumbered=len(holders) > len(allies))


def covers(spans: Sequence[range], num_layers: int) -> bool:
    """Return whether every layer of a model is in one of `spans`."""
    end = 0
    for span in sorted(spans, key=lambda span: span.start):
        if span.start <= end:
            end = max(end, span.stop)
    return end >= num_layers
