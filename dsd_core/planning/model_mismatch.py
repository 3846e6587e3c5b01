"""Detects a node whose layers cannot be combined with its peers', because they hold another model or quantisation.

It also says why a volunteer does not serve the model of its swarm's host.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from dsd_core.membership.orders import Order
from dsd_core.membership.record import PeerRecord, Role, is_same_model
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


def find_mismatch(own: PeerRecord, peers: Sequence[PeerRecord], *, names_model: bool = True) -> Mismatch | None:
    """Compare a node's model with its peers'. The remedy depends on whether the node `names_model` itself.

    A swarm may serve several models, so another one counts only if this node's lacks layers, or if it looks like a variant of
    this node's. It never counts if fewer nodes hold it.
    """
    if own.role is not Role.TARGET or own.is_second:
        return None
    targets = [record for record in peers if record.is_active_target]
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
    remedy = "give all nodes the same --model and quantisation, or leave --model out on those that join"
    if not names_model:
        remedy = "this node keeps the model that it began with, so restart it with theirs as --model"
    message = (
        f"this node serves {ours!r}, but the node at {holders[0].addresses[0]} serves {what}, so their layers cannot be "
        f"combined; {remedy}"
    )
    return Mismatch(message, is_useless, is_outnumbered=len(holders) > len(allies))


def why_cannot_follow(own: PeerRecord, order: Order, last_error: str) -> str:
    """Return why a following node has to stay behind the host's order, or "" if it has followed or is about to.

    `last_error` is its latest failure in full, which its record does not disclose.
    """
    answer = own.switch
    if answer is None or answer.sequence != order.sequence or not _is_behind(own, order):
        return ""
    idle = f"{_hosts_choice(order)}, so this node is idle"
    if answer.error:
        return f"{idle}: {last_error}"
    has_no_room = bool(answer.reach) and not any(answer.reach)
    return f"{idle}: none of its layers fits into this node's memory; restart it with more --memory" if has_no_room else ""


def why_not_following(own: PeerRecord, order: Order, *, names_layers: bool) -> str:
    """Return why a node that named no model keeps another one than the host's, or "" if it does not."""
    if own.switch is not None or not _is_behind(own, order):
        return ""
    kept = f"{_hosts_choice(order)}, and this node keeps {own.holding.model[:MAX_NAME_CHARACTERS]!r}"
    if names_layers:
        return f"{kept}, since it was given --layers; restart it with --layers auto --follow"
    return f"{kept}, since its owner has not agreed to follow; restart it with --follow"


def _is_behind(own: PeerRecord, order: Order) -> bool:
    return own.is_active_target and order.proposed is None and not is_same_model(own.holding, order.current)


def _hosts_choice(order: Order) -> str:
    return f"the host has chosen {order.current.name[:MAX_NAME_CHARACTERS] + order.current.settings!r}"


def covers(spans: Sequence[range], num_layers: int) -> bool:
    """Return whether every layer of a model is in one of `spans`."""
    end = 0
    for span in sorted(spans, key=lambda span: span.start):
        if span.start <= end:
            end = max(end, span.stop)
    return end >= num_layers
