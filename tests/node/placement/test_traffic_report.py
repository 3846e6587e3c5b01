"""A node's advertised figures on its links, its prefix cache and its user."""

import asyncio
import os
import time
from dataclasses import replace
from ipaddress import IPv4Interface
from types import SimpleNamespace

import pytest

from dsd_core.address import Address
from dsd_core.membership.ids import handle_of
from dsd_core.membership.links import Adapter, Link, LinkKind
from dsd_core.membership.traffic import Traffic
from dsd_core.network.relaying.origins import ConnectionOrigin
from dsd_core.network.transport import Secure
from dsd_core.speculation.costs import CostCurve
from dsd_core.system.tasks import in_background
from dsd_engine.model.shape import ModelShape
from dsd_node.placement import local_use
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.local_use import MIN_SESSIONS, USER_SECONDS, LocalUse
from dsd_node.placement.traffic_report import TrafficReport
from testbed.simulation.world import simulated
from tests.core.planning.test_splits import record

ROUND_SECONDS = 0.005
MBIT = 125_000.0


def peer_at(host, activations="auto", traffic=Traffic({}, 0.002)):  # noqa: B008 - it is frozen
    plain = record(range(6, 12), memory=900)
    holding, placement = replace(plain.holding, activations=activations), replace(plain.placement, traffic=traffic)
    peer = Secure.from_data_dir(None, None).peer_id
    return replace(plain, peer=peer, addresses=(Address(host, 4100),), holding=holding, placement=placement)


class Node:
    """A first stage of a 70B model's width, with stand-ins for its gossip and its measurements."""

    def __init__(self, peers, round_trip=0.05, adapters=()):
        transport, holding = Secure.from_data_dir(None, None), peers[0].holding
        self.gossiper = SimpleNamespace(
            records=[SimpleNamespace(record=peer) for peer in peers],
            suspected=[],
            round_trips={handle_of(peer.peer): round_trip for peer in peers},
            links=SimpleNamespace(adapters=adapters),
            is_calm=False,
            activations=lambda: "auto",
        )
        self.choice = LayerChoice(transport.peer_id, self.gossiper, ROUND_SECONDS)
        self.report = TrafficReport(SimpleNamespace(data_dir=None, layers=None), transport, self.gossiper, self.choice)
        self.meter = SimpleNamespace(bandwidths={}, run=self._run_meter)
        sessions = SimpleNamespace(allocator=SimpleNamespace(cached_tokens=0), is_idle=lambda: True)
        self.service = SimpleNamespace(links=self.meter, sessions=sessions)
        shape = ModelShape(holding.manifest_hash, 12, 8192, 1000, 4096, quantisation="Q4_K_M")
        span = SimpleNamespace(layers=range(4), hidden_size=8192, ends=False)
        costs = SimpleNamespace(curve=lambda: CostCurve(((1, 0.02), (512, 0.512))))
        plan, scheduler = SimpleNamespace(source=SimpleNamespace(shape=shape)), SimpleNamespace(span=span, costs=costs)
        self._loaded = SimpleNamespace(plan=plan, scheduler=scheduler, service=self.service)

    async def _run_meter(self, peers, is_idle):
        self.probed = peers
        await asyncio.Event().wait()

    async def traffic(self):
        self.choice.report = (reported := asyncio.Queue()).put_nowait
        loaded = self._loaded
        async with in_background(self.report.while_serving(loaded.plan.source.shape, loaded.scheduler, loaded.service)):
            return await reported.get()


@simulated
async def test_a_link_costs_the_bytes_of_its_format_at_its_best_recent_bandwidth():
    new, old = peer_at("203.0.113.1"), peer_at("203.0.113.2", "fp32", None)
    node = Node([new, old])
    for mbit in (20, 8, 11):
        node.meter.bandwidths = {new.peer: mbit * MBIT, old.peer: mbit * MBIT}
        rows = (await node.traffic()).row_seconds
        assert rows[old.handle] == pytest.approx(4 * 8192 / (20 * MBIT))
        assert 4 / 32 < rows[new.handle] / rows[old.handle] < 6 / 32
    assert node.probed().keys() == {new.peer, old.peer}, "neither is a successor"


@simulated
async def test_peers_on_the_lan_are_neither_probed_nor_listed_however_slowly_they_answer():
    neighbour, local = peer_at("192.168.1.3"), peer_at("127.0.0.1")
    adapter = Adapter(IPv4Interface("192.168.1.2/24"), Link(LinkKind.WIFI), 4100, (neighbour.handle,))
    for node in (Node([neighbour, local], 0.2, [adapter]), Node([peer_at("10.0.7.1")], round_trip=0.003)):
        assert ((await node.traffic()).row_seconds, node.probed()) == ({}, {})


@pytest.mark.parametrize(("tokens", "seconds"), [(0, 0.0), (30_000, 32.0), (120_000, 128.0)])
@simulated
async def test_a_cache_is_worth_the_time_of_its_prefill(tokens, seconds):
    node = Node([peer_at("127.0.0.1")])
    node.service.sessions.allocator.cached_tokens = tokens
    assert (await node.traffic()).cache_seconds == seconds


@pytest.mark.parametrize(
    ("origin", "has_user"),
    [
        (ConnectionOrigin("127.0.0.1"), True),
        (ConnectionOrigin("203.0.113.9"), False),
        (ConnectionOrigin("127.0.0.1", "relay"), False),
    ],
)
@simulated
async def test_only_requests_from_its_own_machine_give_a_node_a_user(origin, has_user):
    node = Node([peer_at("203.0.113.1")])
    for _ in range(MIN_SESSIONS):
        assert not (await node.traffic()).has_user
        node.report.on_session(origin)
    assert (await node.traffic()).has_user == has_user


def test_a_user_outlasts_a_restart_and_is_forgotten_after_a_week(tmp_path):
    LocalUse(tmp_path).presume_user()
    assert LocalUse(tmp_path).has_user
    os.utime(tmp_path / local_use.FILE, (0, time.time() - USER_SECONDS - 1))
    restarted = LocalUse(tmp_path)
    restarted.presume_user()
    assert not restarted.has_user
