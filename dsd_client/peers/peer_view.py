"""The peers of a swarm as this client sees them, for people to look at."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from dsd_client.peers.chain_choice import chain_of
from dsd_client.peers.contact import Contact
from dsd_client.peers.stage import Stage
from dsd_client.peers.swarm import Swarm
from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers, PeerLost, Refused, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, State
from dsd_core.model.shape import ModelShape

UNREACHABLE, SUSPECTED, REFUSED = "unreachable", "suspected", "refused"


@dataclass(frozen=True, slots=True)
class PeerView:
    """One peer. None is what nobody has said, or measured."""

    address: str
    state: str
    """"serving", "joining" or "draining", as it says itself; "unreachable" where it does not answer us, "suspected" where it
    answers others neither; "refused" where we cannot use it."""
    peer_id: str | None = None
    model: str | None = None
    """What its owner calls it."""
    layers: tuple[int, int] | None = None
    """[first, end)."""
    num_layers: int | None = None
    """Of the whole model."""
    dtype: str | None = None
    """Of the hidden states that it passes on."""
    round_trip_seconds: float | None = None
    frame_seconds: float | None = None
    """The time of a pass with one token."""
    tokens_per_second: float | None = None
    """That it could compute one by one, by its own clock."""
    free_positions: int | None = None
    total_positions: int | None = None
    in_route: bool = False
    """Whether a session would go through it now."""
    problem: str | None = None
    weights: str | None = None
    """The format of its weights: a quantisation such as "Q8_0", or a dtype."""

    @classmethod
    def of(
        cls,
        address: Address,
        answer: Stage | DsdError,
        record: PeerRecord | None,
        *,
        peer: PeerId | None = None,
        in_route: bool = False,
        is_suspected: bool = False,
        quantisation: str = "",
    ) -> "PeerView":
        """By what it has answered, and by its record where there is one. What it says now counts for more than what it said to
        all. `peer` is who was asked, if that was known. `quantisation` is that of the client's model."""
        stated: dict[str, Any] = {"peer_id": peer} if record is None else _stated(record)
        if record is not None:
            stated["weights"] = quantisation or record.holding.dtype
        if isinstance(answer, Stage):
            stated["weights"] = quantisation or answer.dtype.value
            state = State.DRAINING if answer.description.draining else record.state if record else State.SERVING
            return cls(str(address), state.value, in_route=in_route, **(stated | _described(answer)))
        return cls(str(address), _absent_state(answer, record, is_suspected), problem=str(answer), **stated)


def _described(stage: Stage) -> dict[str, Any]:
    # A description is fresher than a record, which may date from the node's start.
    seconds = curve.seconds(1) if (curve := stage.costs) else None
    return {
        **({"frame_seconds": seconds, "tokens_per_second": 1 / seconds} if seconds else {}),
        "peer_id": stage.peer,
        "model": stage.description.model,
        "layers": (stage.span.start, stage.span.stop),
        "num_layers": stage.description.num_layers,
        "dtype": stage.dtype.value,
        "round_trip_seconds": stage.round_trip,
    }


def _stated(record: PeerRecord) -> dict[str, Any]:
    holding, capacity = record.holding, record.capacity
    seconds = capacity.frame_seconds + capacity.node_seconds
    return {
        "peer_id": record.peer,
        "model": holding.model,
        "layers": (holding.span.start, holding.span.stop),
        "num_layers": holding.num_layers,
        "dtype": holding.dtype,
        "frame_seconds": seconds or None,
        "tokens_per_second": 1 / seconds if seconds else None,
        "free_positions": capacity.free_positions,
        "total_positions": capacity.total_positions,
    }


def _absent_state(failure: DsdError, record: PeerRecord | None, is_suspected: bool) -> str:
    """Of a peer that does not describe itself. One that loads refuses to."""
    if isinstance(failure, PeerLost | NoPeers | TimedOut) or (isinstance(failure, Refused) and failure.is_impostor):
        return SUSPECTED if is_suspected else UNREACHABLE
    return REFUSED if record is None or record.state is State.SERVING else record.state.value


def coverage(peers: Sequence[PeerView]) -> list[int]:
    """How many peers serve each layer of the client's model."""
    serving = [peer for peer in peers if peer.state == State.SERVING.value and peer.layers]
    layers = max((peer.num_layers or 0 for peer in serving), default=0)
    return [sum(layer in range(*peer.layers) for peer in serving if peer.layers) for layer in range(layers)]


@dataclass(frozen=True, slots=True)
class Survey:
    """`problem` says why no session can open now; None: the model is covered."""

    peers: Sequence[PeerView]
    problem: DsdError | None


async def survey(swarm: Swarm, model: ModelShape) -> Survey:
    """Ask around, and then each peer of the model. Raises NoPeers if none was named and none is remembered."""
    records, answers = await swarm.look_at_all(model)
    route, problem = _route([answer for answer in answers.values() if isinstance(answer, Stage)], answers)
    seen = [
        PeerView.of(
            contact.address,
            answer,
            records.get(contact.peer) if contact.peer else None,
            peer=contact.peer,
            in_route=contact in route,
            is_suspected=swarm.is_suspected(contact.peer),
            quantisation=model.quantisation,
        )
        for contact, answer in answers.items()
    ]
    return Survey(sorted(seen, key=lambda peer: (peer.layers or (math.inf, math.inf), peer.address)), problem)


def _route(
    stages: Sequence[Stage], answers: Mapping[Contact, Stage | DsdError]
) -> tuple[frozenset[Contact], DsdError | None]:
    try:
        return frozenset(stage.contact for stage in chain_of(stages)), None
    except NoPeers as error:
        return frozenset(), next((answer for answer in answers.values() if isinstance(answer, DsdError)), error)
    except DsdError as error:
        return frozenset(), error
