"""The client's handle for a pipeline stage, and validation of the stage's description."""

import asyncio
import secrets
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from dsd_client.swarm.failover.waits import WAKE_WAIT_SECONDS
from dsd_client.swarm.peers.contact import Contact, PeerName, name_of
from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, ProtocolError, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_core.network.channels import settled
from dsd_core.network.cpu_tag import TAG_BYTES
from dsd_core.network.rpc.shared_channels import SharedChannel
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of, unreachable
from dsd_core.planning.model_mismatch import has_same_dimensions
from dsd_core.planning.routes.decode_ahead import Ahead
from dsd_core.planning.routes.load import ROUNDS
from dsd_core.planning.routes.routing import Offer
from dsd_core.planning.routes.ways import stage_seconds
from dsd_core.speculation.costs import CostCurve
from dsd_core.system.install_command import torch_install_command
from dsd_core.wire.costs import ahead_seconds_from_wire, costs_from_wire
from dsd_core.wire.hidden import DType, dtype_from_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_core.wire.versions import describe_request, require_same_protocol
from dsd_engine.model.shape import ModelShape
from dsd_engine.model.torch_support import has_torch
from dsd_engine.weights import toy_model

Names = tuple[PeerName, ...]

CALL_SECONDS = 10.0
"""The timeout for connecting to a stage and getting its description, in seconds."""
NEAR_SECONDS = LAN_ROUND_TRIP
"""The round-trip time below which a stage may be on this machine, in seconds.

Links between two homes are slower, while stages on one slow machine respond in 4 to 6 ms.
"""
DEFAULT_ROW_SECONDS = 0.001
"""The assumed cost of one more token in a frame, in seconds, for a stage that advertises no measurement."""
CLAIM_TOLERANCE = 1.5
"""How many times slower than its claim a stage may decode ahead before the measurement counts. Hard text explains so much, and
it would slow the pipelines that were not measured too."""
CPU_SALT = secrets.token_bytes(TAG_BYTES)
"""The salt sent to every stage, so that this process can compare their CPU tags."""


@dataclass(frozen=True, slots=True)
class Decoding:
    """How a request decodes, as far as that changes which pipeline is fastest."""

    allows_ahead: bool = True
    """False if it needs the client's own drafts, as relaxed acceptance does."""
    has_draft_model: bool = False


@dataclass(frozen=True, slots=True)
class Stage:
    """A peer that holds a span, as it described itself."""

    address: Address
    peer: PeerId
    channel: SharedChannel
    description: stage_pb2.DescribeResponse
    round_trip: float
    """The recent round-trip time from this client to the stage, in seconds."""
    record: PeerRecord | None = None
    """The record that the peer advertises to the swarm, if this client has received it."""
    other_addresses: tuple[Address, ...] = ()
    """Further addresses for the stage before this one to try, since it may be in another network than this client."""
    relays: tuple[Address, ...] = ()
    described_at: float = field(default=0.0, compare=False)
    """The event loop time at which the description was asked for."""
    is_drawn: bool = True
    """False if the client's sample of a large swarm has a nearby half, and the stage is not in the other one."""
    timed_token_seconds: float | None = field(default=None, compare=False)
    """The time per token of this client's recent answers from a far stage that decodes ahead."""

    @classmethod
    async def at(
        cls,
        address: Address,
        peer: PeerId,
        channel: SharedChannel,
        model: ModelShape,
        record: PeerRecord | None = None,
        awaits_stage: bool = False,
    ) -> "Stage":
        """Probe a peer with a Describe call and validate the response. With `awaits_stage`, the probe keeps it from unloading.

        Raises NoPeers if the peer is unreachable, and Refused or ProtocolError if its stage is unusable.
        """
        request = describe_request(cpu_salt=CPU_SALT, awaits_stage=awaits_stage)
        clock = asyncio.get_running_loop().time
        deadline = clock() + CALL_SECONDS
        try:
            with channel as used, errors_of(f"the peer at {address}"):
                await settled(used, CALL_SECONDS)
                asked_at = clock()
                said = await stage_stub(used).Describe(request, timeout=max(0.0, deadline - asked_at))
        except DsdError as error:
            raise unreachable(error) from None
        round_trip = clock() - asked_at
        require_valid_description(said, address)
        if record is not None:
            _require_current(record, said, address)
            _require_matching_record(record, said)
        require_model(said, address, model)
        return cls(address, peer, channel, said, round_trip, record, described_at=asked_at)

    @property
    def name(self) -> PeerName:
        return name_of(self.address, self.peer)

    @property
    def contact(self) -> Contact:
        return Contact(self.address, self.peer)

    @property
    def compute_dtype(self) -> DType:
        """The type of a PyTorch stage's weights and arithmetic, which may be less precise than the `dtype` that it sends."""
        return dtype_from_wire(self.description.compute_dtype or self.description.dtype)

    @property
    def span(self) -> range:
        return range(self.description.first_layer, self.description.end_layer)

    @property
    def model(self) -> ModelShape:
        return _model(self.description)

    @property
    def dtype(self) -> DType:
        return dtype_from_wire(self.description.dtype)

    @property
    def costs(self) -> CostCurve | None:
        """The advertised cost of a decode pass by row count, if any."""
        return costs_from_wire(self.description)

    @property
    def max_session_tokens(self) -> int:
        """The most KV cache tokens that one session of this client may reserve."""
        return self.description.max_session_tokens

    def can_hold(self, tokens: int) -> bool:
        """Return whether the stage may admit a session of `tokens` tokens when it is idle."""
        return tokens <= self.max_session_tokens

    @property
    def offer(self) -> Offer:
        # A short wake is free, or the slightest advantage of being loaded would keep all requests on a slower replica.
        waking = max(0.0, self.wake_seconds - WAKE_WAIT_SECONDS) / ROUNDS
        computing = stage_seconds(self.record) if self.record else 0.0
        return Offer(self.span, seconds=computing + waking)

    def offer_for(self, decoding: Decoding) -> Offer:
        """Return `offer` with what the stage gains by decoding ahead, if it holds the whole model and the request allows it."""
        offer, curve = self.offer, self.costs
        is_whole = len(self.span) == self.description.num_layers
        if not (decoding.allows_ahead and is_whole and offer.seconds):  # An untimed pass would make any distance free.
            return offer
        if curve is None or (token_seconds := ahead_seconds_from_wire(self.description)) is None:
            return offer
        claimed_share, timed = min(1.0, token_seconds / curve.seconds(1)), self.timed_token_seconds
        if timed is None or timed <= CLAIM_TOLERANCE * claimed_share * offer.seconds:
            return replace(offer, ahead=Ahead(claimed_share, decoding.has_draft_model))
        pass_seconds = max(offer.seconds, timed)
        return replace(offer, seconds=pass_seconds, ahead=Ahead(timed / pass_seconds, decoding.has_draft_model))

    @property
    def wake_seconds(self) -> float:
        """The time that the stage needs to load again after an idle time; 0 if it is loaded."""
        return self.description.wake_millis / 1000

    @property
    def node_seconds(self) -> float:
        """The stage's marginal cost of one more token in a frame, in seconds."""
        return (self.record.capacity.node_seconds if self.record else 0.0) or DEFAULT_ROW_SECONDS

    @property
    def prefill_row_seconds(self) -> float:
        """The stage's time per prompt row. It is at most that per draft, which stands in until it has been measured."""
        advertised = self.description.prefill_row_micros / 1e6
        return advertised if 0 < advertised < self.node_seconds else self.node_seconds

    def __hash__(self) -> int:
        return hash(self.name)


def is_pipeline(stages: Sequence[Stage]) -> bool:
    """Return whether the stages, in this order, compute each layer of the model exactly once, and in one type."""
    starts, stops = [stage.span.start for stage in stages], [stage.span.stop for stage in stages]
    return [0, *stops] == [*starts, stages[-1].description.num_layers] and len({stage.dtype for stage in stages}) == 1


def coarsest_dtype(stages: Sequence[Stage]) -> DType:
    """Return the least precise type in which any of the stages computes or sends hidden states."""
    stated = (dtype for stage in stages for dtype in (stage.dtype, stage.compute_dtype))
    return max(stated, key=(DType.FLOAT32, DType.FLOAT16, DType.BFLOAT16).index)


def names_of(stages: Iterable[Stage]) -> Names:
    """Return the peer names of a pipeline's stages, in order."""
    return tuple(stage.name for stage in stages)


def are_near(stages: Sequence[Stage]) -> bool:
    """Test whether all stages respond so fast that they may share this machine with the drafter."""
    return max(stage.round_trip for stage in stages) < NEAR_SECONDS


def _require_matching_record(record: PeerRecord, said: stage_pb2.DescribeResponse) -> None:
    """Raise ProtocolError unless a stage's description matches its signed record."""
    holding = record.holding
    stated = (holding.manifest_hash, holding.span, holding.num_layers, holding.hidden_size, holding.vocab_size)
    span = range(said.first_layer, said.end_layer)
    if stated != (said.manifest_hash.hex(), span, said.num_layers, said.hidden_size, said.vocab_size):
        raise ProtocolError(f"the peer at {record.addresses[0]} does not match its advertised record", "it is left out")


def _require_current(record: PeerRecord, said: stage_pb2.DescribeResponse, address: Address) -> None:
    """Raise the refusal of a loading peer if a node with automatic placement has moved since `record`, so that callers wait."""
    if record.placement.reach and record.holding.span != range(said.first_layer, said.end_layer):
        raise Refused(f"the peer at {address} is moving to other layers", "try again in a moment", code=Code.LOADING)


def require_valid_description(said: stage_pb2.DescribeResponse, address: Address) -> None:
    """Validate a stage's description. Raises ProtocolError if it is inconsistent, or Refused for another protocol."""
    require_same_protocol(f"the peer at {address}", said.protocol_version, said.platform.dsd_version)
    dtype_from_wire(said.dtype)
    dtype_from_wire(said.compute_dtype or said.dtype)
    has_layers = said.first_layer < said.end_layer <= said.num_layers
    if not (has_layers and said.hidden_size and said.state_width and said.vocab_size and said.max_positions):
        raise ProtocolError(f"the peer at {address} describes an invalid stage", "join another")


def require_model(said: stage_pb2.DescribeResponse, address: Address, model: ModelShape) -> None:
    """Check that a stage serves `model`. Raises Refused for another model, or ProtocolError if only the shape differs.

    Context lengths are not compared. The smaller one applies, since client and stage each enforce their own limit.
    """
    if not is_same_model(_model(said), model):
        detail = " (same architecture, different weights)" if said.manifest_hash.hex() == model.manifest_hash else ""
        if not detail and has_same_dimensions(_model(said), model):
            detail = " (or yours with another --yarn or --chat-template)"
        advice = "name that one with --model, or join peers that serve yours"
        if said.model == toy_model.TARGET_NAME and not has_torch():  # Here that name means the llama.cpp variant.
            detail, advice = " on PyTorch", f"run: {torch_install_command()}"
        raise Refused(f"the peer at {address} serves another model, {said.model!r}{detail}", advice, code=Code.OTHER_MODEL)
    if replace(_model(said), max_positions=model.max_positions, fingerprint=model.fingerprint) != model:
        raise ProtocolError(f"the peer at {address} reports a shape that differs from the model's files", "join another")


def _model(said: stage_pb2.DescribeResponse) -> ModelShape:
    sizes = said.num_layers, said.hidden_size, said.vocab_size, said.max_positions
    return ModelShape(said.manifest_hash.hex(), *sizes, fingerprint=said.fingerprint.hex())
