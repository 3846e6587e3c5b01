"""A client of a large public swarm gets half of its sample from the nodes near it."""

import asyncio
import time

import pytest

from dsd_client.swarm.failover.timers import PROBE_WAIT_SECONDS
from dsd_client.swarm.peers.peer_list import MAX_NEARBY, ROUTING_LIMIT, list_stages
from dsd_client.swarm.peers.pipeline_choice import ANY, RouteConstraints
from dsd_client.swarm.peers.roster import PEER_CACHE_SECONDS
from dsd_client.swarm.session.audit_checker import pipeline_without
from dsd_core.membership.ids import HANDLE_BYTES
from dsd_core.network.transport import Secure
from dsd_core.planning.partition.sample import sample_pipelines
from dsd_core.planning.routes.nearby import MAX_LANDMARKS
from dsd_core.wire.records import signed_to_wire
from dsd_core.wire.v1 import peer_pb2
from dsd_node.membership.peer_service import PeerService
from testbed.simulation.world import simulated
from tests.client.swarm.peers.continents import ABROAD, MODEL, STAGES, Continents


def usual_sample(swarm):
    """Return the peers that the client would get without landmarks."""
    records = [signed.record for signed in swarm.listed.records]
    return {record.peer for record in sample_pipelines(records, ROUTING_LIMIT, swarm.client_key)}


@simulated
async def test_the_first_request_and_later_ones_take_the_fastest_near_pipeline(world):
    swarm = Continents(world)
    async with swarm.client() as client:
        for _ in range(2):
            assert swarm.members_of(await client.pipeline(MODEL)) == swarm.at_home[:STAGES]
            assert {member.peer for member in swarm.at_home} <= client.roster.directory.serving.keys()
            await asyncio.sleep(PEER_CACHE_SECONDS)
    assert not {member.peer for member in swarm.at_home} <= usual_sample(swarm)
    assert 0 < len(swarm.requests[-1].landmarks) <= MAX_LANDMARKS * HANDLE_BYTES


@simulated
async def test_a_client_on_the_other_continent_stays_there(world):
    swarm = Continents(world)
    async with swarm.client(ABROAD) as client:
        assert set(swarm.members_of(await client.pipeline(MODEL))) <= set(swarm.abroad)


@pytest.mark.parametrize("layer", range(STAGES))
@simulated
async def test_a_node_that_lies_about_its_place_is_routed_by_its_measured_round_trip(world, layer):
    swarm = Continents(world)
    liar = swarm.add_liar(layer)
    async with swarm.client() as client:
        assert swarm.members_of(await client.pipeline(MODEL)) == swarm.at_home[:STAGES]
        assert liar.peer in {stage.peer for stage in client.stages.present()}


@simulated
async def test_liars_cannot_hide_the_other_half_of_the_sample(world):
    swarm = Continents(world)
    liars = {swarm.add_liar(layer=1).peer for _ in range(24)}
    async with swarm.client() as client:
        await client.pipeline(MODEL)
        drawn = {record.peer for record in client.roster.listed.drawn}
        assert client.roster.listed.nearby & liars
        assert len(drawn) > ROUTING_LIMIT // 2 - STAGES
        assert drawn <= usual_sample(swarm)
        assert drawn <= client.roster.directory.serving.keys()


@simulated
async def test_auditors_are_drawn_from_the_whole_swarm_even_after_nearby_nodes_were_used(world):
    swarm = Continents(world)
    async with swarm.client() as client:
        heard = list(await client.pipeline(MODEL))
        await asyncio.sleep(PEER_CACHE_SECONDS)
        for _ in ("checker", "judge"):
            auditors = await pipeline_without(client, MODEL, heard, ANY)
            assert client.roster.listed.nearby
            assert {stage.peer for stage in auditors} <= usual_sample(swarm) - client.roster.listed.nearby
            assert {stage.peer for stage in auditors} - {stage.peer for stage in heard}
            heard += auditors


@simulated
async def test_nearby_nodes_are_not_asked_for_lists_while_others_answer_nor_saved_as_seeds(world):
    swarm = Continents(world)
    for _ in range(24):
        swarm.add_liar(layer=1)
    async with swarm.client() as client:
        await client.pipeline(MODEL)
        roster = client.roster
        nearby = roster.listed.nearby - {swarm.abroad[0].peer}
        asked = {contact.peer for _ in range(50) for contact in roster.discovery._sample_contacts()}
        saved = {contact.peer for contact in roster.directory.seeds_to_save(client.dialler.answered)}
    assert nearby
    assert asked
    assert saved
    assert not (asked | saved) & nearby


@simulated
async def test_nearby_nodes_give_the_list_once_all_others_are_gone(world):
    swarm = Continents(world)
    async with swarm.client() as client:
        await client.pipeline(MODEL)
        nearby = client.roster.listed.nearby - {swarm.abroad[0].peer}
        for member in swarm.members:
            member.process.is_frozen = member.peer not in nearby
        await asyncio.sleep(PEER_CACHE_SECONDS)
        assert not await client.roster.refresh(MODEL)
        assert any([await client.roster.refresh(MODEL) for _ in range(3)])
        assert client.roster.listed.responder.peer in nearby


@pytest.mark.parametrize("cause", ["an older member", "a status", "a wider sample"])
@simulated
async def test_a_node_that_was_used_for_its_nearness_is_no_auditor_in_a_list_without_halves(world, monkeypatch, cause):
    monkeypatch.setattr(
        "dsd_client.swarm.peers.roster.MAX_PROBED_PEERS", ROUTING_LIMIT + 1
    )  # This swarm is then too large to list whole.
    swarm = Continents(world)
    async with swarm.client() as client:
        await client.pipeline(MODEL)
        used = [peer for peer in client.roster.listed.nearby if peer != swarm.abroad[0].peer]
        client.roster.note_used(used)
        await asyncio.sleep(PEER_CACHE_SECONDS)
        if cause == "an older member":
            swarm.as_read = lambda request: peer_pb2.ListPeersRequest(limit=request.limit, wanted=request.wanted)
        elif cause == "a status":
            await client.roster.refresh(MODEL, ROUTING_LIMIT + 1)
        else:
            await client.roster.widen(MODEL)
        await client.context_length(MODEL)
        known = [stage for stage in client.stages.present() if stage.peer in used]
        assert known
        assert not any(map(RouteConstraints(is_audit=True).allow, known))


@simulated
async def test_probes_are_bounded_in_count_and_time_and_go_only_to_members(world):
    swarm = Continents(world)
    async with swarm.client() as client:
        for member in swarm.at_home:
            member.process.is_frozen = True
        await client.roster.refresh(MODEL)
        began = time.monotonic()
        await client._finder.find_landmarks(MODEL)
        assert time.monotonic() - began == pytest.approx(PROBE_WAIT_SECONDS, abs=0.01)
        assert set(swarm.members_of(await client.pipeline(MODEL))) <= set(swarm.abroad)
    assert set(swarm.dialled) <= {member.machine.address for member in swarm.members}
    assert len(set(swarm.dialled)) <= 1 + ROUTING_LIMIT + ROUTING_LIMIT // 2


@pytest.mark.parametrize("kind", ["trust", "club", "home"])
@simulated
async def test_a_client_with_a_trust_list_or_in_a_club_or_a_small_swarm_contacts_no_further_nodes(world, kind):
    swarm = Continents(world, abroad=20 if kind == "home" else 48, swarm_id=b"club" if kind == "club" else b"")
    trusted = frozenset(member.peer for member in swarm.members) if kind == "trust" else None
    async with swarm.client(trusted=trusted) as client:
        await client.pipeline(MODEL)
        assert len(swarm.requests) == 1
        await asyncio.sleep(PEER_CACHE_SECONDS)
        await client.pipeline(MODEL)
        assert all(stage.is_drawn for stage in client.stages.present())
    usual = {member.machine.address for member in swarm.members if member.peer in usual_sample(swarm)}
    assert set(swarm.dialled) <= usual | {swarm.abroad[0].machine.address}
    assert not any(request.landmarks for request in swarm.requests)


@simulated
async def test_a_client_routes_by_the_usual_sample_if_members_ignore_its_landmarks(world):
    swarm = Continents(world)
    swarm.as_read = lambda request: peer_pb2.ListPeersRequest(limit=request.limit, wanted=request.wanted)
    async with swarm.client() as client:
        assert len(await client.pipeline(MODEL)) == STAGES
        assert client.roster.listed.nearby == frozenset()
        assert len(swarm.requests) == 2


@pytest.mark.parametrize("landmarks", [b"x", bytes(HANDLE_BYTES), bytes(range(256)) * 400], ids=["cut", "unknown", "many"])
@simulated
async def test_landmarks_that_name_no_member_give_the_usual_sample(world, landmarks):
    swarm = Continents(world)
    swarm.as_read = lambda request: peer_pb2.ListPeersRequest(limit=request.limit, landmarks=landmarks)
    async with swarm.client() as client:
        await client.roster.refresh(MODEL)
        assert {record.peer for record in client.roster.listed.alive} == usual_sample(swarm)


@simulated
async def test_a_client_reads_few_nearby_records_and_none_that_it_has_not_asked_for(world):
    swarm = Continents(world)

    async def list_all_as_nearby(service, request, context):
        return peer_pb2.ListPeersResponse(nearby=[signed_to_wire(signed, 0.0) for signed in swarm.listed.records])

    world.patches.setattr(PeerService, "ListPeers", list_all_as_nearby)
    await swarm.start()
    member = swarm.members[0]
    async with Secure.from_data_dir(None).channel(member.machine.address, member.peer) as channel:
        assert not await list_stages(channel, "", b"", ROUTING_LIMIT)
        assert len((await list_stages(channel, "", b"", ROUTING_LIMIT, landmarks=[member.peer])).nearby) == MAX_NEARBY
