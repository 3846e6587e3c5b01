"""`dsd-client status`: layer coverage, and each peer's state."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from dsd_client.cli.commands.status import status
from dsd_client.swarm.peers.roster import PEER_CACHE_SECONDS
from dsd_core.address import Address
from dsd_core.errors import NoPeers, NotCovered, Refused
from dsd_core.membership.ids import handle_of
from dsd_core.network.banned_peers import BannedPeers
from dsd_node.limits.admission import AdmissionPhase
from testbed.simulation.world import simulated
from tests.client.swarm.peers.test_discovery import Members, members
from tests.conftest import LAYERS, InProcessNode, InProcessSwarm, TinyModel
from tests.swarm_client import swarm_client

__all__ = ["members"]


async def seen(target: TinyModel, join: list[str], capsys: pytest.CaptureFixture[str], tmp_path: Path) -> dict[str, Any]:
    problem = None
    try:
        await status(join, str(target), tmp_path, insecure_loopback=False, as_json=True)
    except (NoPeers, NotCovered, Refused) as error:
        problem = error
    found: dict[str, Any] = json.loads(capsys.readouterr().out)
    assert found["covered"] is (problem is None)
    assert found["problem"] == (str(problem) if problem else None)
    return found


def suspect_for_long(members: Members, node: InProcessNode) -> None:
    """By all others, whichever of them a client may ask. By itself a suspicion is over in half a second here."""
    for membership, other in zip(members.memberships, members.swarm.nodes, strict=True):
        if other is not node:
            suspected = membership.gossiper._membership.table.suspected
            suspected[handle_of(node.peer)] = asyncio.get_running_loop().time() + 60


@simulated
async def test_status_lists_the_serving_peers_of_a_covered_model(
    members: Members, target: TinyModel, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    first = await members.start(range(2))
    second = await members.start(range(2, LAYERS), [first.address])
    found = await seen(target, [second.address], capsys, tmp_path)
    assert found["num_layers"] == LAYERS
    assert [(peer["address"], peer["layers"], peer["peer_id"]) for peer in found["peers"]] == [
        (first.address, [0, 2], first.peer), (second.address, [2, LAYERS], second.peer)
    ]  # fmt: skip
    for peer in found["peers"]:
        assert (peer["state"], peer["in_route"], peer["free_positions"]) == ("serving", True, 1000)
        assert 0 < peer["round_trip_seconds"] < 10


@simulated
async def test_status_shows_draining_and_unreachable_peers(
    members: Members, target: TinyModel, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    first = await members.start(range(2))
    draining = await members.start(range(2, LAYERS), [first.address])
    draining.service._admission.phase = AdmissionPhase.DRAINING
    nobody = "127.0.0.1:4100"
    found = await seen(target, [first.address, nobody], capsys, tmp_path)
    assert {peer["address"]: peer["state"] for peer in found["peers"]} == {
        first.address: "serving", draining.address: "draining", nobody: "unreachable"
    }  # fmt: skip
    assert "layer 2" in found["problem"]


@simulated
async def test_a_suspected_peer_is_shown_as_suspected_only_if_it_does_not_respond(
    members: Members, target: TinyModel, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    first = await members.start(range(LAYERS))
    others = [await members.start(range(2), [first.address]), await members.start(range(2, LAYERS), [first.address])]
    await members.kill(others[0])
    for other in others:  # of one of them wrongly
        suspect_for_long(members, other)
    found = await seen(target, [first.address], capsys, tmp_path)
    assert {peer["address"]: (peer["state"], tuple(peer["layers"])) for peer in found["peers"]} == {
        first.address: ("serving", (0, LAYERS)),
        others[0].address: ("suspected", (0, 2)),
        others[1].address: ("serving", (2, LAYERS)),
    }
    assert next(peer for peer in found["peers"] if peer["state"] == "suspected")["problem"]


@pytest.mark.faults("sessions")
async def test_a_banned_peer_is_not_in_the_route(
    members: Members, target: TinyModel, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    whole = await members.start(range(LAYERS))
    halves = [await members.start(layers, [whole.address]) for layers in (range(2), range(2, LAYERS))]
    BannedPeers(tmp_path).ban(whole.peer, "false verdicts")
    peers = (await seen(target, [whole.address], capsys, tmp_path))["peers"]
    assert [peer["address"] for peer in peers if peer["in_route"]] == [half.address for half in halves]
    [banned] = [peer for peer in peers if peer["state"] == "banned"]
    assert (banned["peer_id"], banned["layers"]) == (whole.peer, [0, LAYERS])
    assert "false verdicts" in banned["problem"]
    async with swarm_client([whole.address], str(target), "none", data_dir=tmp_path) as client:
        assert [peer.address for peer in await client.peers() if peer.in_route] == [half.address for half in halves]

    BannedPeers(tmp_path).ban(halves[1].peer, "")
    assert "layer 2" in (await seen(target, [whole.address], capsys, tmp_path))["problem"]
    BannedPeers(tmp_path).ban(halves[0].peer, "")
    assert "is banned here" in (await seen(target, [whole.address], capsys, tmp_path))["problem"]


@simulated
async def test_client_peers_reports_serving_suspected_and_draining_states(members: Members, target: TinyModel) -> None:
    first = await members.start(range(LAYERS))
    gone = await members.start(range(2), [first.address])
    leaving = await members.start(range(2, LAYERS), [first.address])
    leaving.service._admission.phase = AdmissionPhase.DRAINING
    async with swarm_client([first.address], str(target), "none") as client:
        await members.kill(gone)
        suspect_for_long(members, gone)
        await asyncio.sleep(PEER_CACHE_SECONDS)
        assert {peer.address: peer.state for peer in await client.peers()} == {
            first.address: "serving", gone.address: "suspected", leaving.address: "draining"
        }  # fmt: skip
        assert client._swarm.is_suspected(Address.parse(gone.address))
        assert not client._swarm.is_suspected(Address.parse(first.address))
        # It is in no chain, so nobody waits for it.
        assert (await client.generate("the quick", max_new_tokens=3)).stats.reroutes == 0


@simulated
async def test_a_peer_of_another_model_is_shown_as_refused(
    one_stage: InProcessSwarm, stranger: TinyModel, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    found = await seen(stranger, one_stage.addresses, capsys, tmp_path)
    assert [peer["state"] for peer in found["peers"]] == ["refused"]
    assert "serves another model" in found["problem"]


@simulated
async def test_the_status_table_shows_layers_latency_and_the_route(
    two_stages: InProcessSwarm, target: TinyModel, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    await status(two_stages.addresses, str(target), tmp_path, insecure_loopback=False, as_json=False)
    shown = capsys.readouterr().out
    assert "0:2" in shown
    assert " ms" in shown
    assert f"all {LAYERS} layers" in shown
    assert " -> ".join(two_stages.addresses) in shown.replace("\n", " ")


@simulated
async def test_status_without_seeds_raises_no_peers(target: TinyModel, tmp_path: Path) -> None:
    with pytest.raises(NoPeers, match="no peer was named"):
        await status([], str(target), tmp_path, insecure_loopback=False, as_json=False)
