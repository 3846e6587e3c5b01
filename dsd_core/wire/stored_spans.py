"""Converts a node's stored spans to and from their messages."""

from collections.abc import Sequence
from contextlib import suppress

from dsd_core.planning.switch.stored import MAX_STORED_MODELS, StoredSpan
from dsd_core.wire.orders import MAX_REACH_LAYERS, model_from_wire, model_to_wire, one_line
from dsd_core.wire.v1 import switch_pb2

MAX_LABEL_BYTES = 64
MAX_UNIX_SECONDS = 1 << 32
"""A later time cannot be shown as a date on every system."""


def stored_to_wire(span: StoredSpan) -> switch_pb2.StoredSpan:
    return switch_pb2.StoredSpan(
        model=model_to_wire(span.model),
        first_layer=span.layers.start,
        end_layer=span.layers.stop,
        num_layers=span.num_layers,
        context_tokens=span.context_tokens,
        max_positions=span.max_positions,
        model_bytes=span.model_bytes,
        architecture=span.architecture,
        quantisation=span.quantisation,
        unix_seconds=span.loaded_at,
    )


def stored_from_wire(messages: Sequence[switch_pb2.StoredSpan]) -> list[StoredSpan]:
    """Decode a node's list. Invalid entries are left out."""
    spans = []
    for said in messages[:MAX_STORED_MODELS]:
        with suppress(ValueError):
            spans.append(span_from_wire(said))
    return spans


def span_from_wire(said: switch_pb2.StoredSpan) -> StoredSpan:
    """Parse a stored span. Raises ValueError if the model or the layers are invalid."""
    if not (said.num_layers and said.first_layer <= said.end_layer <= said.num_layers <= MAX_REACH_LAYERS):
        raise ValueError("a stored span has layers that its model lacks")
    return StoredSpan(
        model=model_from_wire(said.model),
        layers=range(said.first_layer, said.end_layer),
        num_layers=said.num_layers,
        context_tokens=said.context_tokens,
        max_positions=said.max_positions,
        model_bytes=said.model_bytes,
        architecture=one_line(said.architecture, MAX_LABEL_BYTES),
        quantisation=one_line(said.quantisation, MAX_LABEL_BYTES),
        loaded_at=min(said.unix_seconds, MAX_UNIX_SECONDS),
    )
