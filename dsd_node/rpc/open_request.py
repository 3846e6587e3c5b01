"""Validation of an OpenSession request: its options, the layers that it expects, and its neighbours in the pipeline."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from dsd_core.activations.choice import HOME_BANDWIDTH
from dsd_core.address import Address
from dsd_core.errors import Code, ErrorText, ProtocolError, Refused, UsageError
from dsd_core.membership.ids import PeerId, peer_id_of
from dsd_core.network.links.paths import Paths, paths_of
from dsd_core.network.status import LOADING
from dsd_core.speculation.prefix_hashes import MAX_BOUNDARIES
from dsd_core.wire.activations import Activations, activations_from_wire
from dsd_core.wire.codec import rule_from_wire
from dsd_core.wire.images import images_from_wire
from dsd_core.wire.records import MAX_ADDRESSES, MAX_RELAYS
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.interface import Span, image_support_of
from dsd_node.stage.chunk_sizes import Route
from dsd_node.stage.session_options import Ring, SessionOptions
from dsd_node.stage.session_taps import SessionTaps

MAX_IDLE_SECONDS = 1800
"""The upper limit on a session's idle timeout, in seconds, whatever its client requests. Idle sessions hold KV cache."""


def session_options(
    request: stage_pb2.OpenSessionRequest, owner: PeerId, span: Span, num_layers: int, bandwidths: Mapping[PeerId, float]
) -> SessionOptions:
    """Read a new session's options. `bandwidths` has the measured bytes per second to other stages. Raises a DsdError."""
    if not (request.end_layer and 0 < request.reserved_tokens <= request.max_tokens):
        raise ProtocolError("a session states its layers, and reserves from 1 token up to its limit")
    require_layers(request, span.layers)
    if span.ends != request.HasField("sampling") or span.ends == bool(request.downstream and request.downstream_peer):
        raise ProtocolError("a session needs sampling parameters on the last stage, and a downstream stage on any other")
    activations = activations_from_wire(request.sent_activations or request.activations)
    unmeasured = HOME_BANDWIDTH if request.sent_activations else None  # The client has taken the link for a slow one.
    bandwidth = None if span.ends else bandwidths.get(peer_of(request.downstream_peer), unmeasured)
    options = SessionOptions(
        owner=owner,
        upstream=peer_of(request.upstream_peer) if request.upstream_peer else owner,
        rule=rule_from_wire(request.sampling) if span.ends else None,
        idle_seconds=min(request.idle_seconds or MAX_IDLE_SECONDS, MAX_IDLE_SECONDS),
        max_tokens=request.max_tokens,
        taps=SessionTaps.of(request, span, num_layers),
        activations=activations,
        received_activations=activations_from_wire(request.received_activations or request.activations),
        images=images_from_wire(request, image_support_of(span)),
        route=Route(
            later_stages=(num_layers - span.layers.stop) / len(span.layers),
            stages=num_layers / len(span.layers),
            link_row_seconds=activations.row_bytes(span.hidden_size, span.states) / bandwidth if bandwidth else 0.0,
        ),
        is_tool_step=request.is_tool_step,
        boundaries=tuple(request.boundaries[:MAX_BOUNDARIES]),
        prompt_tokens=request.prompt_tokens,
    )
    return replace(options, ring=_ring(request, options, span)) if request.HasField("ring") else options


def _ring(request: stage_pb2.OpenSessionRequest, options: SessionOptions, span: Span) -> Ring | None:
    """Return a session's neighbours for late inputs, or None if its passes need more than a link carries."""
    is_compressed = {options.activations, options.received_activations} != {Activations.FP32}
    if is_compressed or options.images or request.taps or (span.starts and span.ends):
        return None
    source = peer_of(request.ring.peer) if span.starts else options.upstream
    if (next_stage := next_stage_of(request)) is not None:
        return Ring(request.session_id, source, next_stage[1], next_stage[0])
    first = peer_of(request.ring.peer)
    return Ring(request.session_id, source, first, _paths(request.ring.addresses))


def require_layers(request: stage_pb2.OpenSessionRequest, layers: range) -> None:
    """Refuse a caller that chose this stage before it moved. The refusal is a loading node's, so the caller chooses again."""
    if (request.first_layer, request.end_layer) != (layers.start, layers.stop):
        raise Refused(
            f"{LOADING}, or has just moved to layers {layers.start}:{layers.stop}", "choose a pipeline again", code=Code.LOADING
        )


def next_stage_of(request: stage_pb2.OpenSessionRequest) -> tuple[Paths, PeerId] | None:
    """Return the paths and peer id of the next stage, or None. Raises ProtocolError if either is malformed."""
    if not request.downstream:
        return None
    peer = peer_of(request.downstream_peer)
    return _paths([request.downstream, *request.downstream_addresses], request.downstream_relays), peer


def _paths(addresses: Sequence[str], relays: Sequence[str] = ()) -> Paths:
    if len(addresses) > 1 + MAX_ADDRESSES or len(relays) > MAX_RELAYS:
        raise ProtocolError(f"the next stage has at most {MAX_ADDRESSES} further addresses and {MAX_RELAYS} relays")
    try:
        return paths_of(map(Address.parse, addresses), map(Address.parse, relays))
    except UsageError as error:
        raise ProtocolError(ErrorText.of(error)) from None


def peer_of(public_key: bytes) -> PeerId:
    """Return the peer id of a public key. Raises ProtocolError if the key is malformed."""
    try:
        return peer_id_of(public_key)
    except UsageError as error:
        raise ProtocolError(ErrorText.of(error)) from None
