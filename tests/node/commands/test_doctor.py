"""The findings of `dsd-node doctor`, and dial-back, which a caller can request only for itself."""

import asyncio
import json
import shutil
import socket
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
import pytest_asyncio

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity, ProtocolError, Refused
from dsd_core.network.identity import Identity
from dsd_core.network.relaying.origins import ConnectionOrigin, forwarding
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.transport import Secure
from dsd_core.system.install_command import install_command
from dsd_core.wire.v1 import peer_pb2
from dsd_engine.llama_cpp.native.devices import GPU, Device
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.pytorch import cuda_graphs, graph_plan
from dsd_engine.pytorch.kv_cache import SlotWriter
from dsd_engine.weights.hub.repository import Directory
from dsd_launcher.doctor.command import doctor
from dsd_launcher.doctor.subject import of_plain_node
from dsd_node.commands.machine_checks import _device
from dsd_node.membership import peer_service
from dsd_node.membership.peer_service import DialBack, calling_host
from dsd_node.node_config import NodeConfig
from testbed.simulation.world import simulated
from tests.conftest import TinyModel
from tests.core.membership.nodes import GossipNode
from tests.engine.pytorch import recorded_graphs
from tests.engine.weights.gguf.small_model import write_model
from tests.ports import free_port


@pytest.fixture
def quick_dial_backs(monkeypatch: pytest.MonkeyPatch) -> None:
    """For dial-backs that fail, which always take the whole time."""
    monkeypatch.setattr(peer_service, "DIAL_SECONDS", 0.7)


@pytest_asyncio.fixture(loop_scope="session")
async def peer() -> AsyncIterator[GossipNode]:
    node = await GossipNode.start()
    yield node
    await node.kill()


@pytest_asyncio.fixture(loop_scope="session")
async def config(target: TinyModel, peer: GossipNode, tmp_path: Path) -> NodeConfig:
    here = Address("127.0.0.1", free_port())
    return NodeConfig(str(target), None, here, device="cpu", json=True, data_dir=tmp_path / "data", join=[peer.token])


async def found(config: NodeConfig, capsys: pytest.CaptureFixture[str]) -> dict[str, tuple[str, str]]:
    well = await doctor(of_plain_node(config, {}, None), as_json=True)
    said: dict[str, Any] = json.loads(capsys.readouterr().out)
    findings = {finding["subject"]: (finding["level"], finding["says"]) for finding in said["findings"]}
    assert said["well"] is well is all(level != "wrong" for level, _ in findings.values())
    return findings


async def test_a_healthy_setup_passes_every_check(config: NodeConfig, capsys: pytest.CaptureFixture[str]) -> None:
    findings = await found(config, capsys)
    assert list(findings) == [
        "libraries", "model", "device", "memory", "model cache", "computing", "cut",
        "identity", "port", "TLS", "round trip", "clock", "reachable", "disk",
    ]  # fmt: skip
    assert {level for level, _ in findings.values()} == {"ok"}
    assert str(config.listen) in findings["reachable"][1]


def test_other_devices_are_listed() -> None:
    model: Any = None
    runtime = GgufRuntime(Device("vulkan", "", GPU, 1, 0, 0), model, model, model, ["vulkan:1", "cpu"])
    assert _device(runtime).says == "vulkan, float32; --device also accepts vulkan:1, cpu"


@pytest.mark.usefixtures("quick_dial_backs")
async def test_an_unreachable_port_is_an_error(config: NodeConfig, capsys: pytest.CaptureFixture[str]) -> None:
    findings = await found(replace(config, announce=Address("127.0.0.1", free_port())), capsys)
    assert findings["reachable"][0] == "wrong"
    assert "does not reach us" in findings["reachable"][1]


async def test_a_wrong_announced_address_is_reported_with_the_right_one(
    config: NodeConfig, capsys: pytest.CaptureFixture[str]
) -> None:
    announced = Address("127.0.0.99", config.listen.port)
    findings = await found(replace(config, announce=announced), capsys)
    assert findings["reachable"] == (
        "wrong", f"at {config.listen}, but others would dial {announced}; start the node with --announce {config.listen}"
    )  # fmt: skip


@pytest.mark.faults("commands")
async def test_a_port_in_use_is_an_error(config: NodeConfig, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server((config.listen.host, config.listen.port)):
        findings = await found(config, capsys)
    assert findings["port"][0] == "wrong"
    assert "the port is in use" in findings["port"][1]


async def test_a_peer_that_does_not_answer_is_an_error(config: NodeConfig, capsys: pytest.CaptureFixture[str]) -> None:
    findings = await found(replace(config, join=[f"127.0.0.1:{free_port()}"]), capsys)
    assert findings["peer"][0] == "wrong"
    assert "nothing answers" in findings["peer"][1]


async def test_reachability_is_only_a_warning_without_peers(config: NodeConfig, capsys: pytest.CaptureFixture[str]) -> None:
    findings = await found(replace(config, join=[]), capsys)
    assert findings["reachable"][0] == "warning"


@pytest.mark.faults("commands")
async def test_too_little_memory_and_a_missing_model_are_errors(config: NodeConfig, capsys: pytest.CaptureFixture[str]) -> None:
    assert (await found(replace(config, memory=1000, join=[]), capsys))["memory"][0] == "wrong"
    assert (await found(replace(config, model="/nowhere", join=[]), capsys))["model"][0] == "wrong"


@pytest.mark.faults("commands")
async def test_explicit_layers_are_checked_for_validity_and_memory(
    config: NodeConfig, capsys: pytest.CaptureFixture[str]
) -> None:
    config = replace(config, join=[])
    level, says = (await found(replace(config, layers="0:1"), capsys))["memory"]
    assert level == "ok"
    assert "layers 0:1 " in says
    assert (await found(replace(config, layers="0:1", memory=1000), capsys))["memory"][0] == "warning"
    for wrong in ("0:99", "1:1", "first"):
        assert (await found(replace(config, layers=wrong), capsys))["layers"][0] == "wrong"


@pytest.mark.faults("commands")
async def test_an_invalid_cut_is_reported_with_a_valid_one(
    config: NodeConfig, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    model = write_model(tmp_path / "model.gguf", {"llama.interleave_moe_layer_step": 2})
    findings = await found(replace(config, model=str(model), layers="0:1", join=[]), capsys)
    assert findings["layers"] == ("wrong", "layers 0:1 of a llama model cannot be served alone; cut it at 2")


@pytest.mark.faults("commands")
async def test_local_quantised_weights_pass_the_compute_check(
    config: NodeConfig, target: TinyModel, capsys: pytest.CaptureFixture[str]
) -> None:
    findings = await found(replace(config, model=f"{target}:F32", join=[]), capsys)
    assert findings["computing"][0] == "ok"


async def test_incompatible_libraries_fail_the_compute_check_with_an_install_command(
    config: NodeConfig, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The patch imitates a transformers release that passes one more argument to `update`."""
    monkeypatch.setattr(SlotWriter, "update", lambda self, keys, values: (keys, values))
    level, says = (await found(replace(config, join=[]), capsys))["computing"]
    assert level == "wrong"
    assert "TypeError" in says
    assert says.endswith(install_command("--constraint", "constraints.txt", "."))


@pytest.mark.faults("commands")
@pytest.mark.parametrize(
    ("change", "level", "says"),
    [
        ((graph_plan, "ROW_COUNTS", (1, 2)), "note", "passes of up to 2 rows replay a graph"),
        ((graph_plan, "fixed_positions", lambda config: 256), "note", "stays eager"),
        ((cuda_graphs, "MAX_ERROR", -1.0), "warning", "differ from the eager pass"),
    ],
)
async def test_the_doctor_says_whether_passes_replay_cuda_graphs(config, capsys, monkeypatch, change, level, says) -> None:
    recorded_graphs.install(monkeypatch)
    monkeypatch.setattr(*change)
    finding = (await found(replace(config, join=[]), capsys))["CUDA graphs"]
    assert finding[0] == level
    assert says in finding[1]


async def test_damaged_weights_fail_the_compute_check_by_file_name(
    config: NodeConfig, target: TinyModel, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    directory = tmp_path / "model"
    shutil.copytree(target.directory, directory)
    (directory / "SHA256SUMS").write_text(f"{'0' * 64}  model.safetensors\n")
    level, says = (await found(replace(config, model=str(directory), join=[]), capsys))["computing"]
    assert level == "wrong"
    assert "model.safetensors" in says


@pytest.mark.faults("commands")
async def test_a_model_that_is_not_in_the_cache_is_not_fetched(
    config: NodeConfig, target: TinyModel, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cached = replace(target.source, repository=Directory(tmp_path))
    monkeypatch.setattr("dsd_engine.loader.find.find_model", lambda name: cached)
    level, says = (await found(replace(config, join=[]), capsys))["computing"]
    assert level == "warning"
    assert says.startswith("not tried")


async def test_text_output_has_one_line_per_check(config: NodeConfig, capsys: pytest.CaptureFixture[str]) -> None:
    assert await doctor(of_plain_node(config, {}, None), as_json=False)
    findings, closing = capsys.readouterr().out.split("\n\n")
    assert len([line for line in findings.splitlines() if " disk " not in line]) == 13
    assert all(line.startswith("ok ") for line in findings.splitlines())
    assert str(config.data_dir / "doctor-report.md") in closing


# -- dialling back -----------------------------------------------------------------------------------------------------


@simulated
async def test_dial_back_succeeds_only_if_the_callers_key_answers(peer: GossipNode) -> None:
    assert await DialBack().reaches(peer.peer, peer.address) == ""
    assert await DialBack().reaches(Identity.ephemeral().peer_id, peer.address) != ""


@pytest.mark.usefixtures("quick_dial_backs")
async def test_failed_dial_backs_reveal_nothing_about_the_port(peer: GossipNode) -> None:
    async def fail(port: int) -> tuple[str, float]:
        since = time.monotonic()
        reason = await DialBack().reaches(Identity.ephemeral().peer_id, Address("127.0.0.1", port))
        return reason, time.monotonic() - since

    with socket.create_server(("127.0.0.1", 0)) as silent, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as other:
            ports = [each.getsockname()[1] for each in (silent, closed, *other.sockets)]
            reasons, seconds = zip(*await asyncio.gather(*map(fail, [*ports, peer.address.port])), strict=True)
    assert len(set(reasons)) == 1
    assert min(seconds) > 0.99 * peer_service.DIAL_SECONDS


def test_a_relayed_caller_is_not_dialled() -> None:
    with forwarding("127.0.0.1", 5, ConnectionOrigin("127.0.0.2", relay="127.0.0.3")), pytest.raises(Refused):
        calling_host("ipv4:127.0.0.1:5")


@simulated
async def test_dial_backs_are_rate_limited_per_host(peer: GossipNode) -> None:
    dial_back = DialBack()
    await dial_back.reaches(peer.peer, peer.address)
    with pytest.raises(OutOfCapacity, match="rate limited") as refused:
        await dial_back.reaches(Identity.ephemeral().peer_id, replace(peer.address, port=1))
    assert refused.value.retry_after is not None


async def test_dial_back_to_an_invalid_port_is_refused(peer: GossipNode) -> None:
    async with Secure.from_data_dir(None).channel(peer.address, peer.peer) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match="not a valid port"):
            await peer_stub(channel).DialBack(peer_pb2.DialBackRequest(port=70000), timeout=5)


@pytest.mark.parametrize(
    ("peer_text", "host"),
    [("ipv4:127.0.0.1:4100", "127.0.0.1"), ("ipv6:%5B::1%5D:4100", "::1"), ("ipv6:%5B::ffff:10.0.0.1%5D:1", "10.0.0.1")],
)
def test_calling_host_is_parsed_from_ipv4_and_ipv6_peers(peer_text: str, host: str) -> None:
    assert calling_host(peer_text) == host


@pytest.mark.parametrize("peer_text", ["unix:/tmp/socket", "", "ipv4:"])
def test_a_caller_without_an_ip_address_is_a_protocol_error(peer_text: str) -> None:
    with pytest.raises(ProtocolError):
        calling_host(peer_text)
