"""Errors that prevent a node from starting, and the events that a started node reports."""

import asyncio
import json
import socket
from pathlib import Path

import pytest

from dsd_core.address import Address
from dsd_core.errors import AddressInUse, DsdError, InvalidSpan, ModelNotFound, UsageError
from dsd_core.membership.ids import parse_peer_id
from dsd_core.membership.record import State
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.system.tasks import cancel_all
from dsd_node.commands.start import serve
from dsd_node.directory_lock import DirectoryLock
from dsd_node.node_config import NodeConfig, parse_layers
from dsd_node.sizing import Sizing
from testbed.simulation.world import simulated
from tests.conftest import TinyModel, eventually
from tests.core.membership.nodes import GossipNode
from tests.swarm_client import swarm_client

ANY = Address("127.0.0.1", 0)


@pytest.mark.parametrize(("text", "layers"), [("0:4", range(4)), ("1:3", range(1, 3)), ("2:9", range(2, 9))])
def test_layer_ranges_are_parsed(text: str, layers: range) -> None:
    assert parse_layers(text) == layers


@pytest.mark.parametrize("text", ["", ":", "1", "1:", ":2", "a:b", "-1:2", "1:2:3", "1-2", "1:²", " 1:2"])
def test_malformed_layer_ranges_are_refused(text: str) -> None:
    with pytest.raises(InvalidSpan, match="not a layer range"):
        parse_layers(text)


@pytest.mark.parametrize(
    ("config", "kind"),
    [
        ({"listen": Address("0.0.0.0", 0), "insecure_loopback": True}, UsageError),
        ({"insecure_loopback": True, "join": ["127.0.0.1:1"]}, UsageError),
        ({"insecure_loopback": True, "private": True}, UsageError),
        ({"announce": Address("0.0.0.0", 4100)}, UsageError),
        ({"announce": Address("192.0.2.1", 0)}, UsageError),
        ({"listen": Address("192.0.2.1", 4100)}, AddressInUse),
        ({"layers": "3:9"}, InvalidSpan),
        ({"layers": "2:2"}, InvalidSpan),
        ({"layers": "3:1"}, InvalidSpan),
        ({"device": "toaster"}, UsageError),
        ({"model": "/no/such/model"}, ModelNotFound),
    ],
)
async def test_an_invalid_configuration_fails_with_a_typed_error(
    target: TinyModel, config: dict[str, object], kind: type[DsdError]
) -> None:
    given: dict[str, object] = {"model": str(target), "layers": None, "listen": ANY, "device": "cpu"}
    with pytest.raises(DsdError) as caught:
        await serve(NodeConfig(**given | config))  # type: ignore[arg-type]
    assert type(caught.value) is kind


async def test_a_port_in_use_raises_address_in_use(target: TinyModel) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = Address(*taken.getsockname())
        with pytest.raises(AddressInUse, match=str(address)):
            await serve(NodeConfig(str(target), None, address, device="cpu"))


async def test_a_data_directory_is_locked_by_one_running_node(target: TinyModel, tmp_path: Path) -> None:
    config = NodeConfig(str(target), "0:9", ANY, device="cpu", data_dir=tmp_path)
    with DirectoryLock(tmp_path) as running:
        running.take()
        running.take()
        with pytest.raises(UsageError, match=f"another node is running with {tmp_path}; give each a --data-dir of its own"):
            await serve(config)
    with pytest.raises(InvalidSpan):
        await serve(config)
    DirectoryLock(None).take()
    DirectoryLock(tmp_path / "nowhere").take()


@simulated
async def test_a_stopping_node_gossips_its_draining_state(
    target: TinyModel, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    told, moved = asyncio.Event(), asyncio.Event()
    monkeypatch.setattr("dsd_node.node.stop_signal", lambda: told)
    monkeypatch.setattr("dsd_node.node.drain", lambda *_: moved.wait())
    other = await GossipNode.start()
    config = NodeConfig(str(target), "0:4", ANY, device="cpu", data_dir=tmp_path, join=[other.token], round_seconds=0.05)
    node = asyncio.create_task(serve(config))
    peer = Identity.load_or_create(tmp_path).peer_id

    def state() -> State | None:
        return next((one.record.state for one in other.membership.gossiper.records if one.record.peer == peer), None)

    await eventually(lambda: state() is State.SERVING)
    told.set()
    await eventually(lambda: state() is State.DRAINING)
    moved.set()
    await node
    await other.kill()


async def test_a_node_reports_ready_and_stops_when_cancelled(
    target: TinyModel, capsys: pytest.CaptureFixture[str]
) -> None:
    announce = Address("127.0.0.2", 9)
    node = asyncio.create_task(serve(NodeConfig(str(target), "1:3", ANY, announce, device="cpu", json=True)))
    output: list[str] = []
    await eventually(lambda: output.append(capsys.readouterr().out) or any(output))  # type: ignore[func-returns-value]
    said = json.loads("".join(output))
    peer = parse_peer_id(said.pop("peer_id"))
    assert JoinToken.decode(said.pop("join")).seeds == ((announce, peer),)
    assert (said.pop("reachability"), said.pop("relays")) == ("untested", [])
    assert (said.pop("layout")[:10], said.pop("context_tokens"), said.pop("drafter_bytes")) == ("1:3 on cpu", 512, 0)
    assert said.pop("spilled_bytes") == 0
    assert said == {"event": "ready", "address": "127.0.0.2:9", "model": str(target), "layers": [1, 3]}
    node.cancel()
    await asyncio.wait([node])
    assert node.cancelled()


@pytest.mark.faults("gguf")
async def test_the_ready_event_states_the_context_that_clients_get(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """This budget grants more KV cache than the memory plan asks for."""
    model, memory, sizing = "dsd-embedded:F16", 30 << 20, Sizing(context_length=1024, sessions=1)
    config = NodeConfig(
        model, None, ANY, device="cpu", json=True, private=True, data_dir=tmp_path, memory=memory, sizing=sizing
    )
    node, lines = asyncio.create_task(serve(config)), list[str]()
    try:
        async with asyncio.timeout(120):
            while not (ready := [event for event in map(json.loads, lines) if event["event"] == "ready"]):
                assert not (await asyncio.wait([node], timeout=0.1))[0], node.exception()
                lines += capsys.readouterr().out.splitlines()
        async with swarm_client(ready[0]["join"], model, "none") as client:
            assert ready[0]["context_tokens"] == await client.context_length() < client.target.shape.max_positions
    finally:
        await cancel_all([node])
