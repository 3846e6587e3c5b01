"""A lone client's sample and route, by the code of the peer service and of the client. Probes take the true round trips."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import mean
from typing import cast

from benchmarks.public_swarm.volunteers import (
    LAYERS,
    PREFILL_ROW_SECONDS,
    Machine,
    best_route,
    punched_seconds,
    record_of,
    round_seconds,
    unpunched_seconds,
)
from dsd_client.swarm.peers.directory import PeerDirectory
from dsd_client.swarm.peers.peer_list import ROUTING_LIMIT, PeerList
from dsd_client.swarm.peers.pipeline_choice import select_pipeline
from dsd_client.swarm.peers.stage import Stage
from dsd_core.membership.ids import handle_of
from dsd_core.network.rpc.shared_channels import SharedChannel
from dsd_core.planning.partition.sample import sample_halves, sample_pipelines
from dsd_core.planning.routes.nearby import choose_landmarks
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.wire.hidden import DType, dtype_to_wire
from dsd_core.wire.v1 import stage_pb2
from testbed.large_swarm import HOLDING


@dataclass(frozen=True, slots=True)
class Rounds:
    """Means over the clients. The rounds are in seconds."""

    best: float
    chosen: float
    without_nearby: float
    """The round of a client that names no landmarks."""
    records: float
    """The size of a sample."""


class Routing:
    """The clients' view of `nodes`, all of which know the same records."""

    def __init__(self, nodes: Sequence[Machine]) -> None:
        self._nodes = {node.peer: node for node in nodes}
        self._records = [record_of(node, nodes) for node in nodes]

    def rounds(self, clients: Sequence[Machine]) -> Rounds:
        first = {client: PeerList(tuple(sample_pipelines(self._records, ROUTING_LIMIT, client.peer))) for client in clients}
        later = {client: self._with_nearby(client, first[client]) for client in clients}

        def mean_round(route_of: Callable[[Machine], Sequence[Machine]]) -> float:
            return mean(round_seconds(client, route_of(client)) for client in clients)

        return Rounds(
            best=mean_round(lambda client: best_route(client, self._nodes.values())),
            chosen=mean_round(lambda client: self._route(client, later[client])),
            without_nearby=mean_round(lambda client: self._route(client, first[client])),
            records=mean(len(listed.alive) for listed in later.values()),
        )

    def _with_nearby(self, client: Machine, first: PeerList) -> PeerList:
        """Return the list that follows the `first`, whose probes still go through relays."""
        measured = {record.peer: unpunched_seconds(client, self._nodes[record.peer]) for record in first.alive}
        landmarks = set(map(handle_of, choose_landmarks(measured)))
        drawn, nearby = sample_halves(self._records, ROUTING_LIMIT, client.peer, frozenset(), landmarks)
        return PeerList((*drawn, *nearby), nearby=frozenset(record.peer for record in nearby))

    def _route(self, client: Machine, listed: PeerList) -> list[Machine]:
        directory, stages = PeerDirectory(()), []
        directory.update_from(listed, 0.0)
        for peer, record in directory.serving.items():
            node = self._nodes[peer]
            probed = cast(SharedChannel, None), _description(node), punched_seconds(client, node)
            stages.append(Stage(node.address, peer, *probed, record, relays=record.relays, is_drawn=directory.is_drawn(peer)))
        return [self._nodes[stage.peer] for stage in select_pipeline(stages)]


def _description(node: Machine) -> stage_pb2.DescribeResponse:
    return stage_pb2.DescribeResponse(
        protocol_version=PROTOCOL_VERSION,
        first_layer=node.span.start,
        end_layer=node.span.stop,
        num_layers=LAYERS,
        hidden_size=HOLDING.hidden_size,
        state_width=HOLDING.hidden_size,
        dtype=dtype_to_wire(DType.FLOAT32),
        follows_link=True,
        weight_bits=4,
        max_session_tokens=2**17,
        prefill_row_micros=PREFILL_ROW_SECONDS * 1e6,
        downstream_peers=[bytes(32)],
        downstream_bandwidths=[int(min(node.uplink_mbits, 1e4) * 1e6 / 8)],
    )
