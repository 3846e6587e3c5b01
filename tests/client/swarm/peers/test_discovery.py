"""Discovering a swarm from one seed. Peers with false records do not affect the others."""

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio

from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.peers import peer_list
from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.directory import sample_per_span
from dsd_client.swarm.peers.model_choice import find_target
from dsd_client.swarm.peers.peer_list import PeerList, list_drafters
from dsd_client.swarm.peers.peer_view import survey
from dsd_client.swarm.peers.pipeline_choice import ANY, RouteConstraints
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.session.lane_source import LaneSource
from dsd_core.address import Address
from dsd_core.errors import ModelNotFound, NoPeers, OutOfCapacity, ProtocolError, Refused, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import Capacity, Holding, PeerRecord, Role, State
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.rpc import shared_channels
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_core.planning.needs import SwarmModel
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.loader.find import find_model
from dsd_engine.weights import toy_model
from dsd_node.membership.own_record import OwnRecord
from dsd_node.membership.peer_service import PeerService
from dsd_node.membership.swarm_membership import SwarmMembership, find_seeds
from testbed.simulation.machine import Computer
from testbed.simulation.world import World, simulated
from tests.conftest import LAYERS, InProcessNode, InProcessSwarm, TinyModel, eventually
from tests.swarm_client import swarm_client

SECONDS = 20.0
NO_CHANNEL: Any = None


@dataclass
class Members:
    """Nodes that gossip and serve, in this process."""

    model: TinyModel
    swarm: InProcessSwarm = field(default_factory=InProcessSwarm)
    memberships: list[SwarmMembership] = field(default_factory=list)
    running: "list[asyncio.Task[None]]" = field(default_factory=list)

    async def start(
        self, layers: range, join: Sequence[str] = (), *, claims: Holding | None = None, private: bool = False, port: int = 0
    ) -> InProcessNode:
        """A node that holds `layers`, and says that it holds `claims`."""
        seeds = find_seeds(join, private=private, data_dir=None)
        transport = Secure.from_data_dir(None, seeds.secret, seeds.invitation)
        membership = SwarmMembership(transport, seeds, None, round_seconds=0.05)
        peers = PeerService(membership.gossiper)
        node = await self.swarm.start(self.model, layers, transport=transport, peers=peers, port=port)
        address = Address.parse(node.address)
        said = OwnRecord((address,), Role.TARGET, State.SERVING, claims or self.holding(layers), Capacity(1000, 1000))
        membership.gossiper.announce(lambda: said)
        self.memberships.append(membership)
        self.running.append(asyncio.create_task(membership.run(address, on_lan=False)))
        await self.all_known()
        return node

    def holding(self, layers: range) -> Holding:
        source = self.model.source
        shape = (source.num_layers, source.hidden_size, source.vocab_size, source.max_positions)
        return Holding("target", source.manifest_hash, "float32", layers, *shape)

    def token(self, node: InProcessNode) -> str:
        return self.memberships[self.swarm.nodes.index(node)].token(Address.parse(node.address)).encode()

    async def kill(self, node: InProcessNode) -> None:
        index = self.swarm.nodes.index(node)
        self.running[index].cancel()
        await asyncio.wait([self.running[index]])
        await node.kill()

    async def all_known(self) -> None:
        alive = [member for member, run in zip(self.memberships, self.running, strict=True) if not run.done()]
        await eventually(lambda: all(len(member.gossiper.records) == len(alive) for member in alive), SECONDS)


@pytest_asyncio.fixture(loop_scope="session")
async def members(target: TinyModel) -> AsyncIterator[Members]:
    members = Members(target)
    yield members
    for run in members.running:
        run.cancel()
    await asyncio.gather(*members.running, return_exceptions=True)
    await members.swarm.stop()


async def answer(target: TinyModel, join: Sequence[str] = (), data_dir: Path | None = None) -> tuple[int, ...]:
    async with swarm_client(join, str(target), "none", data_dir=data_dir, timeout=10) as client:
        result = await client.generate("the quick", max_new_tokens=6, speculation="off")
    return tuple(result.token_ids)


@pytest.mark.parametrize("by", ["address", "token"])
@simulated
async def test_one_peer_is_enough_to_find_the_others(members: Members, target: TinyModel, by: str) -> None:
    first = await members.start(range(2))
    second = await members.start(range(2, LAYERS), [first.address])
    alone = JoinToken(((Address.parse(second.address), second.peer),)).encode()
    assert len(await answer(target, [second.address if by == "address" else alone])) == 6


@pytest.mark.faults("sessions")
async def test_saved_seeds_work_after_the_original_seed_is_gone(members: Members, target: TinyModel, tmp_path: Path) -> None:
    seed = await members.start(range(LAYERS))
    await members.start(range(2), [seed.address])
    await members.start(range(2, LAYERS), [seed.address])
    expected = await answer(target, [seed.address], tmp_path)
    kept = LastSwarm(tmp_path).read()
    assert kept is not None
    assert {peer for _, peer in kept.seeds} == {node.peer for node in members.swarm.nodes}
    await members.kill(seed)
    assert await answer(target, (), tmp_path) == expected


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("held", [range(LAYERS), range(2, LAYERS)], ids=["what others hold too", "what nobody else holds"])
async def test_a_peer_that_returns_with_a_new_key_does_not_break_the_client(
    members: Members, target: TinyModel, tmp_path: Path, held: range
) -> None:
    """A node that loses its data directory is a new peer at the old address. The pinned keys stay unchanged."""
    first = await members.start(range(LAYERS) if held == range(LAYERS) else range(2))
    lost = await members.start(held, [first.address])
    expected = await answer(target, [first.address, lost.address], tmp_path)
    pins = {path.name: path.read_text() for path in (tmp_path / "known_peers").iterdir()}
    await members.kill(lost)
    await members.start(held, [first.address], port=Address.parse(lost.address).port)
    assert await answer(target, (), tmp_path) == expected
    assert await answer(target, [first.address, lost.address], tmp_path) == expected
    assert {path.name: path.read_text() for path in (tmp_path / "known_peers").iterdir()} == pins


@simulated
async def test_a_client_without_given_or_saved_seeds_raises_no_peers(target: TinyModel, tmp_path: Path) -> None:
    with pytest.raises(NoPeers, match="no peer was named"):
        await answer(target, (), tmp_path)


@simulated
async def test_a_corrupt_swarm_token_file_is_named_in_the_error(target: TinyModel, tmp_path: Path) -> None:
    (tmp_path / "swarm.token").write_text("dsd1nonsense\n")
    (tmp_path / "swarm.token").chmod(0o600)
    with pytest.raises(UsageError, match=r"swarm\.token is damaged"):
        await answer(target, (), tmp_path)


@simulated
async def test_a_seed_that_serves_another_model_still_leads_to_the_right_peers(
    members: Members, target: TinyModel, stranger: TinyModel, caplog: pytest.LogCaptureFixture
) -> None:
    whole = await members.start(range(LAYERS))
    other = Members(stranger, members.swarm, members.memberships, members.running)
    seed = await other.start(range(LAYERS), [whole.address])
    with caplog.at_level(logging.INFO, "dsd_client.swarm.peers"):
        assert len(await answer(target, [seed.address])) == 6
    assert "left out" not in caplog.text


def named(members: Members, model: TinyModel, layers: range = range(LAYERS)) -> Holding:
    """Return the holding of a node that was started with the model's directory."""
    return replace(members.holding(layers), model=str(model))


@pytest.mark.faults("sessions")
async def test_the_model_defaults_to_the_one_that_the_swarm_serves(members: Members, target: TinyModel) -> None:
    first = await members.start(range(2), claims=named(members, target, range(2)))
    await members.start(range(2, LAYERS), [first.address], claims=named(members, target, range(2, LAYERS)))
    async with swarm_client([first.address]) as client:
        assert client.target.name == str(target)
        assert tuple((await client.generate("the quick", max_new_tokens=6)).token_ids) == await answer(target, [first.address])


@simulated
async def test_a_swarm_with_several_models_requires_a_model_name(
    members: Members, target: TinyModel, stranger: TinyModel
) -> None:
    first = await members.start(range(LAYERS), claims=named(members, target))
    others = Members(stranger, members.swarm, members.memberships, members.running)
    await others.start(range(LAYERS), [first.address], claims=named(others, stranger))
    with pytest.raises(UsageError, match="several models; name one of them with --model") as caught:
        await swarm_client([first.address]).__aenter__()
    assert str(target) in str(caught.value)
    assert str(stranger) in str(caught.value)
    assert len(await answer(target, [first.address])) == 6


@simulated
async def test_the_embedded_model_is_the_default_among_several(monkeypatch: pytest.MonkeyPatch) -> None:
    toy = find_model(toy_model.TARGET_NAME)
    served = [SwarmModel("ab" * 32, ("org/chat",), "float32"), SwarmModel(toy.shape.manifest_hash, ("toy",), "float32")]
    monkeypatch.setattr("dsd_client.swarm.peers.roster.Roster.served_models", AsyncMock(return_value=served))
    swarm = Swarm(Seeds.parse(["127.0.0.1:1"]), Secure.from_data_dir(None))
    try:
        assert (await find_target(None, swarm)).shape.manifest_hash == toy.shape.manifest_hash
    finally:
        await swarm.close()


async def test_a_swarm_model_that_is_not_found_locally_requires_a_model_name(members: Members, target: TinyModel) -> None:
    node = await members.start(range(LAYERS), claims=replace(members.holding(range(LAYERS)), model="/home/mia/model"))
    with pytest.raises(ModelNotFound, match=r"serves '/home/mia/model'.* name your copy with --model"):
        await swarm_client([node.address]).__aenter__()


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("lie", ["another model", "another span", "another shape"])
@simulated
async def test_a_peer_that_does_not_match_its_record_is_excluded(
    members: Members, target: TinyModel, stranger: TinyModel, lie: str, caplog: pytest.LogCaptureFixture
) -> None:
    honest = await members.start(range(LAYERS))
    truth = members.holding(range(2))
    if lie == "another model":
        await Members(stranger, members.swarm, members.memberships, members.running).start(
            range(2), [honest.address], claims=truth
        )
    elif lie == "another span":
        await members.start(range(2, LAYERS), [honest.address], claims=truth)
    else:
        await members.start(range(2), [honest.address], claims=replace(truth, hidden_size=64))
    with caplog.at_level(logging.INFO, "dsd_client.swarm.peers"):
        assert len(await answer(target, [honest.address])) == 6
    assert "does not match its advertised record" in caplog.text


def claim(address: Address, holding: Holding, peer: PeerId | None = None) -> PeerRecord:
    """Return a record that anybody may sign, which says that somebody is at an address."""
    peer = peer or Secure.from_data_dir(None).peer_id
    return PeerRecord(peer, b"", 1, 60, PROTOCOL_VERSION, (address,), Role.TARGET, State.SERVING, holding, Capacity(1000, 1000))


def known(client: SwarmClient) -> Swarm:
    assert client._swarm is not None
    return client._swarm


def hear(swarm: Swarm, *records: PeerRecord) -> None:
    swarm.dialler.learn(records)
    swarm.roster.directory.update_from(PeerList(records), asyncio.get_running_loop().time())


@pytest.mark.faults("sessions")
async def test_false_records_do_not_evict_the_channel_of_a_lane(
    members: Members, two_stages: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The records claim the lane's own address, and there are more of them than the channel limit."""
    monkeypatch.setattr(shared_channels, "MAX_CHANNELS", 3)
    address = Address.parse(two_stages.addresses[1])
    async with swarm_client(two_stages.addresses, str(target), "none", timeout=20) as client:
        async with client.conversation(positions=80, speculation="off") as answers:
            async for _ in answers.ask([5, 6, 7], max_new_tokens=40):
                await known(client).dialler.dial(Contact(address, Secure.from_data_dir(None).peer_id))
            assert answers.result.stats.reroutes == 0
        assert len(known(client)._channels._shared) == 3


@simulated
async def test_known_good_peers_get_channels_first_when_records_exceed_the_limit(
    members: Members, one_stage: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_channels, "MAX_CHANNELS", 4)
    node, holding = one_stage.nodes[0], members.holding(range(LAYERS))
    async with swarm_client([node.address], str(target), "none") as client:
        swarm, shape = known(client), client.target.shape
        swarm.roster.directory.named.clear()
        claims = [claim(Address("127.0.0.1", port), holding) for port in range(1, 8)]
        hear(swarm, *claims, claim(Address.parse(node.address), holding, node.peer))
        [stage] = (await swarm._choose(shape, ANY)).pipeline
        assert stage.peer == node.peer
        failures = [answer for answer in (await swarm.probe_all(shape))[1].values() if isinstance(answer, OutOfCapacity)]
        assert failures
        assert len((await client.generate([5, 6, 7], max_new_tokens=3)).token_ids) == 3


@simulated
async def test_two_nodes_that_announce_one_address_are_two_peers(
    members: Members, two_stages: InProcessSwarm, target: TinyModel
) -> None:
    """In either order of the records, the node that answers there serves and the other is unreachable."""
    first, last = two_stages.nodes
    address, holding = Address.parse(last.address), members.holding(range(2, LAYERS))
    theirs, others = claim(address, holding, last.peer), claim(address, holding)
    for records in ((theirs, others), (others, theirs)):
        swarm = Swarm(Seeds.parse([first.address]), Secure.from_data_dir(None))
        try:
            hear(swarm, *records)
            assert [stage.peer for stage in await swarm.pipeline(target.source.shape)] == [first.peer, last.peer]
            found = await survey(swarm, target.source.shape)
        finally:
            await swarm.close()
        assert found.problem is None
        assert {peer.peer_id: (peer.address, peer.state, peer.in_route) for peer in found.peers} == {
            first.peer: (first.address, "serving", True),
            last.peer: (last.address, "serving", True),
            others.peer: (last.address, "unreachable", False),
        }


def detour_to(node: InProcessNode, world: World) -> Address:
    """Return a second address of a node, whose round trip is 0.1 s longer."""
    far, server = world.add("far", Computer(link_seconds=0.1)), copy(node.server)
    server.process = world.new_process(far)
    return Address(far.host, server.listen(Address(far.host, 0), server.identity))


@simulated
async def test_a_peer_with_two_addresses_is_listed_once_at_the_nearest_reachable_one(
    members: Members, one_stage: InProcessSwarm, target: TinyModel, world: World
) -> None:
    """The seed address and the announced address differ."""
    [node] = one_stage.nodes
    holding, home = members.holding(range(LAYERS)), Address.parse(node.address)
    detour = detour_to(node, world)
    for announced in (home, Address("127.0.0.1", 1)):
        swarm = Swarm(Seeds.parse([str(detour)]), Secure.from_data_dir(None))
        try:
            hear(swarm, claim(announced, holding, node.peer))
            nearest = home if announced == home else detour
            assert [stage.address for stage in await swarm.pipeline(target.source.shape)] == [nearest]
            assert [peer.address for peer in (await survey(swarm, target.source.shape)).peers] == [str(nearest)]
        finally:
            await swarm.close()


@simulated
async def test_a_lane_does_not_move_to_another_address_of_its_peers(
    members: Members, one_stage: InProcessSwarm, target: TinyModel, world: World
) -> None:
    [node] = one_stage.nodes
    detour = detour_to(node, world)
    swarm = Swarm(Seeds.parse([str(detour)]), Secure.from_data_dir(None))
    source = LaneSource(swarm, target.source.shape, ChoiceRule(SamplingParams()), 16)
    lane = await source.open_first()
    try:
        hear(swarm, claim(Address.parse(node.address), members.holding(range(LAYERS)), node.peer))
        [nearer] = await swarm.pipeline(target.source.shape, RouteConstraints(serving=frozenset({node.peer})))
        assert (nearer.peer, str(nearer.address)) == (node.peer, node.address)
        assert not await source.has_faster_pipeline(lane)
    finally:
        await lane.close()
        await swarm.close()


@simulated
async def test_a_false_record_neither_displaces_a_node_nor_replaces_a_dead_one(
    members: Members, new_swarm: InProcessSwarm, target: TinyModel
) -> None:
    first, last = await new_swarm.start(target, range(2)), await new_swarm.start(target, range(2, LAYERS))
    address = Address.parse(last.address)
    async with swarm_client([first.address, last.address], str(target), "none") as client:
        swarm, shape = known(client), client.target.shape
        hear(swarm, claim(address, members.holding(range(2, LAYERS))))
        assert [stage.peer for stage in (await swarm._choose(shape, ANY)).pipeline] == [first.peer, last.peer]
        assert swarm.dialler.holders[address] == last.peer
        await last.kill()
        with pytest.raises(NoPeers):
            await swarm._choose(shape, ANY)
        assert address not in swarm.dialler.holders


@simulated
async def test_known_peers_survive_an_incomplete_list_from_a_restarted_node(members: Members, target: TinyModel) -> None:
    first = await members.start(range(2))
    last = await members.start(range(2, LAYERS), [first.address])
    async with swarm_client([first.address], str(target), "none") as client:
        swarm, shape = known(client), client.target.shape
        hear(swarm, claim(Address.parse(first.address), members.holding(range(2)), first.peer))
        assert [stage.peer for stage in (await swarm._choose(shape, ANY)).pipeline] == [first.peer, last.peer]


@pytest.mark.faults("load")
def test_the_probe_sample_includes_every_span(members: Members) -> None:
    """A span without a probed peer could leave layers uncovered."""
    spans = [range(first, end) for first in range(20) for end in range(first + 1, 21)]
    records = [claim(Address("127.0.0.1", 1), members.holding(span)) for span in spans[:100] for _ in range(9)]
    drawn = sample_per_span(records)
    assert len(drawn) == peer_list.MAX_PROBED_PEERS
    assert len({record.holding.span for record in drawn}) == 100


@pytest.mark.parametrize(("drafters", "asked"), [(20, 20), (100, 32)])
@simulated
async def test_the_drafter_list_has_only_drafters_and_is_capped(
    members: Members, monkeypatch: pytest.MonkeyPatch, drafters: int, asked: int
) -> None:
    holding = members.holding(range(LAYERS))
    stages = [claim(Address("127.0.0.1", port), holding) for port in range(1, 1 + drafters)]

    async def known_to_a_peer(*_: object) -> PeerList:
        return PeerList((*stages, *(replace(record, role=Role.DRAFTER) for record in stages)))

    monkeypatch.setattr(peer_list, "_list", known_to_a_peer)
    found = await list_drafters(NO_CHANNEL, b"")
    assert {record.role for record in found} == {Role.DRAFTER}
    assert len({record.addresses for record in found}) == asked


@pytest.mark.faults("sessions")
async def test_a_record_mismatch_is_reported_when_it_leaves_layers_uncovered(members: Members, target: TinyModel) -> None:
    first = await members.start(range(2))
    await members.start(range(2), [first.address], claims=members.holding(range(2, LAYERS)))
    with pytest.raises(ProtocolError, match="does not match its advertised record"):
        await answer(target, [first.address])


@pytest.mark.faults("sessions")
async def test_a_private_swarm_serves_clients_with_its_join_token(members: Members, target: TinyModel, tmp_path: Path) -> None:
    first = await members.start(range(2), private=True)
    await members.start(range(2, LAYERS), [members.token(first)])
    with pytest.raises(Refused, match="this swarm is private"):
        await answer(target, [first.address])
    expected = await answer(target, [members.token(first)], tmp_path)
    assert await answer(target, (), tmp_path) == expected


@simulated
async def test_a_client_without_a_model_or_a_token_does_not_wait_for_a_private_swarm(members, caplog):
    first = await members.start(range(LAYERS), private=True)
    with caplog.at_level(logging.INFO), pytest.raises(Refused, match="this swarm is private"):
        async with swarm_client([str(first.address)]):
            pass
    assert "does not say yet" not in caplog.text


def test_join_tokens_of_different_swarms_are_refused(target: TinyModel) -> None:
    public = JoinToken(((Address("127.0.0.1", 1), Secure.from_data_dir(None).peer_id),)).encode()
    private = JoinToken(((Address("127.0.0.1", 1), Secure.from_data_dir(None).peer_id),), b"swarm", b"s" * 32).encode()
    with pytest.raises(UsageError, match="different swarms"):
        swarm_client([public, private], str(target))
