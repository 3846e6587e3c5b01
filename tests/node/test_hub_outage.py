"""A node or gateway with --wait outlasts an outage of the hub."""

import asyncio
import json
import shutil
from contextlib import AsyncExitStack

import pytest
from huggingface_hub import constants

from dsd_client.gateway.models.waiting import ClientOpener
from dsd_client.swarm.config import ClientConfig
from dsd_core.address import Address
from dsd_core.errors import ModelUnavailable
from dsd_engine.weights.hub.remote import HubRepository
from dsd_node.commands.start import serve
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from tests.conftest import eventually
from tests.engine.weights.gguf.hub import CHECKPOINT, serving
from tests.ports import free_port

pytestmark = pytest.mark.faults("home")


@pytest.fixture
def hub(target, tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_engine.weights.hub.errors.PAUSES", ())
    monkeypatch.setattr("dsd_core.waiting.FIRST_PAUSE_SECONDS", 0.02)
    monkeypatch.setattr("dsd_node.node.stop_signal", asyncio.Event)
    with serving(shutil.copytree(target.directory, tmp_path / "repository"), tmp_path / "home", monkeypatch) as hub:
        yield hub


def config(model, *, wait):
    return NodeConfig(model, "0:2", Address("127.0.0.1", 0), device="cpu", json=True, wait=wait)


async def test_without_wait_a_hub_outage_stops_the_node(hub):
    hub.status = 503
    with pytest.raises(ModelUnavailable):
        await serve(config(CHECKPOINT, wait=False))


async def test_node_survives_hub_outages_at_startup_and_in_mid_download(hub, capsys, monkeypatch):
    events, statuses = [], []
    report_progress = NodeStatus.report_progress

    def fail_once_after_the_first_bytes(status, layers, loaded, total):
        report_progress(status, layers, loaded, total)
        if not statuses and 0 < loaded < total:
            statuses.append(status)
            hub.status = 503

    def count(event):
        events.extend(map(json.loads, capsys.readouterr().out.splitlines()))
        return [each["event"] for each in events].count(event)

    monkeypatch.setattr(NodeStatus, "report_progress", fail_once_after_the_first_bytes)
    monkeypatch.setattr("dsd_engine.weights.hub.remote_file.MAX_RANGE_BYTES", 2048)
    hub.status = 503
    node = asyncio.create_task(serve(config(f"{CHECKPOINT}:F16", wait=True)))
    try:
        await eventually(lambda: count("waiting"))
        hub.status = None
        await eventually(lambda: statuses and statuses[0].problem == "hub")
        assert 0 < statuses[0].progress[0] < statuses[0].progress[1]
        assert not count("ready")
        hub.status = None
        await eventually(lambda: count("ready"), seconds=60)
        assert (statuses[0].problem, statuses[0].progress) == ("", (0, 0))
        assert {each["reason"] for each in events if each["event"] == "waiting"} == {"hub"}
        assert count("listening") == 1
    finally:
        node.cancel()
        await asyncio.wait([node])


async def test_node_survives_a_hub_outage_before_the_safetensors_download(hub, capsys, monkeypatch):
    fetch_weights, attempts = HubRepository.fetch_weights, []

    def fetch_with_one_outage(repository, files, progress):
        hub.status = None if attempts else 503
        attempts.append(files)
        fetch_weights(repository, files, progress)

    monkeypatch.setattr(HubRepository, "fetch_weights", fetch_with_one_outage)
    node, lines = asyncio.create_task(serve(config(CHECKPOINT, wait=True))), []
    try:
        await eventually(lambda: lines.append(capsys.readouterr().out) or '"ready"' in lines[-1] or node.done(), seconds=90)
        assert not node.done(), node.exception()
        assert '"reason": "hub"' in "".join(lines)
    finally:
        node.cancel()
        await asyncio.wait([node])


async def test_a_gateway_waits_for_the_hub_to_get_the_tokenizer(hub, capsys, monkeypatch, tmp_path):
    address = Address("127.0.0.1", free_port())
    node = asyncio.create_task(serve(NodeConfig(CHECKPOINT, "0:4", address, device="cpu", json=True)))
    states = []

    def on_wait(state):
        states.append((state.reason, state.model))
        if state.reason == "hub":
            hub.status = None

    try:
        await eventually(lambda: "ready" in capsys.readouterr().out, seconds=60)
        monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "empty"))
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "empty" / "hub"))
        hub.status = 503
        config = ClientConfig([str(address)], drafter="ngram")
        async with asyncio.timeout(60), AsyncExitStack() as cleanup:
            client = await ClientOpener(config, on_wait).open(cleanup)
            assert client.target.name == CHECKPOINT
        assert ("hub", CHECKPOINT) in states
    finally:
        node.cancel()
        await asyncio.wait([node])
