"""A node chooses its model and layers from the swarm's records and its own memory."""

import asyncio
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from dsd_core.address import Address
from dsd_core.errors import DsdError, ModelNotFound, OutOfCapacity, Refused
from dsd_core.membership.record import PeerRecord, State
from dsd_core.network.identity import Identity
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import error_of
from dsd_core.wire.hidden import DType
from dsd_core.wire.versions import describe_request
from dsd_engine.pytorch import runtime
from dsd_engine.pytorch.model import resolve
from dsd_engine.pytorch.span import Span
from dsd_engine.weights import toy_model
from dsd_node.commands.start import serve
from dsd_node.node_config import NodeConfig
from dsd_node.placement.serving_plan import ServingPlan, plan_serving
from testbed.simulation.model import FakeModel
from testbed.simulation.world import simulated
from tests.conftest import CALLER, LAYERS, TinyModel, eventually
from tests.core.membership.conftest import HOLDING, record_of
from tests.ports import free_port

NOBODY = frozenset[Any]()


def peer_with(model: TinyModel, layers: range, *names: str, **changes: Any) -> PeerRecord:
    """A peer that serves these layers of a model, and calls it by another name if there is one."""
    source = model.source
    name = names[0] if names else str(model)
    holding = replace(HOLDING, model=name, manifest_hash=source.manifest_hash, span=layers, num_layers=source.num_layers)
    dtype = changes.pop("dtype", "float32")
    return record_of(Identity.ephemeral(), holding=replace(holding, dtype=dtype), **changes)


def plan(*records: PeerRecord, model: str | None = None, dtype: str = "auto", memory: int | None = None) -> ServingPlan:
    return plan_serving(model, "cpu", dtype, memory, records)


# -- the model ---------------------------------------------------------------------------------------------------------


def test_a_node_alone_serves_the_embedded_model() -> None:
    assert plan().source.name == toy_model.TARGET_NAME


def test_the_swarms_model_is_found_by_its_advertised_name(target: TinyModel) -> None:
    assert plan(peer_with(target, range(2))).source.manifest_hash == target.source.manifest_hash


def test_an_advertised_name_that_does_not_resolve_locally_is_skipped(target: TinyModel) -> None:
    peers = [peer_with(target, range(2), "/home/mia/model"), peer_with(target, range(2), "/home/mia/model")]
    assert plan(*peers, peer_with(target, range(2))).source.name == str(target)


@pytest.mark.parametrize("form", ["{0}/../{1}", "{0}/{1}/../{1}", "~/../{0}/{1}", "{1}/../../{1}"])
def test_an_advertised_path_with_parent_references_is_never_opened(target: TinyModel, form: str) -> None:
    name = form.format(target.directory.parent, target.directory.name)
    with pytest.raises(ModelNotFound, match="name your copy with --model"):
        plan(peer_with(target, range(2), name))


def test_the_embedded_model_is_recognised_by_its_manifest() -> None:
    """The model's path differs between installations."""
    holding = replace(HOLDING, model="/opt/elsewhere", manifest_hash=resolve(str(toy_model.TARGET)).manifest_hash)
    assert plan(record_of(Identity.ephemeral(), holding=holding)).source.name == toy_model.TARGET_NAME


def test_a_different_model_under_the_advertised_name_is_refused(target: TinyModel, stranger: TinyModel) -> None:
    with pytest.raises(ModelNotFound, match="name your copy with --model"):
        plan(peer_with(target, range(2), str(stranger)))


def test_an_explicit_model_overrides_the_swarms_model(target: TinyModel, stranger: TinyModel) -> None:
    assert plan(peer_with(target, range(2)), model=str(stranger)).source.name == str(stranger)


def test_dtype_follows_peers_with_the_same_model_unless_explicit(target: TinyModel, stranger: TinyModel) -> None:
    peer = peer_with(target, range(2), dtype="bfloat16")
    assert plan(peer).runtime.dtype is DType.BFLOAT16
    assert plan(peer, dtype="fp16").runtime.dtype is DType.FLOAT16
    assert plan(peer, model=str(stranger)).runtime.dtype is DType.FLOAT32


# -- the layers --------------------------------------------------------------------------------------------------------


def test_a_node_takes_all_layers_if_they_fit(target: TinyModel) -> None:
    assert plan(model=str(target)).layers(CALLER.peer_id) == range(LAYERS)


def test_a_node_takes_the_layers_that_no_peer_holds(target: TinyModel) -> None:
    peers = [peer_with(target, range(0, 2)), peer_with(target, range(3, 4), state=State.JOINING)]
    elders = frozenset(peer.peer for peer in peers)
    room = plan(model=str(target)).size.span_bytes(range(2, 3))
    assert plan(*peers, memory=room).layers(CALLER.peer_id, peers, elders) == range(2, 3)


def test_measured_memory_limits_the_number_of_layers(target: TinyModel, monkeypatch: pytest.MonkeyPatch) -> None:
    half = plan(model=str(target)).size.span_bytes(range(2))
    monkeypatch.setattr(runtime, "usable_bytes", lambda device: half)
    assert len(plan(model=str(target)).layers(CALLER.peer_id)) == 2


def test_a_node_takes_all_layers_if_free_memory_is_unknown(target: TinyModel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime, "usable_bytes", lambda device: None)
    assert plan(model=str(target)).layers(CALLER.peer_id) == range(LAYERS)


async def test_a_machine_too_small_for_a_layer_does_not_start(target: TinyModel) -> None:
    config = NodeConfig(str(target), None, Address("127.0.0.1", 0), device="cpu", memory=1000)
    with pytest.raises(OutOfCapacity, match="1000 can be used"):
        await serve(config)


# -- before they are there ---------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
async def test_a_loading_node_refuses_calls_until_it_has_loaded(target: TinyModel, tmp_path: Path) -> None:
    loading, loaded = threading.Event(), threading.Event()

    def load(plan: ServingPlan, layers: range) -> Span:
        loading.set()
        loaded.wait(10)
        return Span.load(plan.source, layers, device="cpu")

    address = Address("127.0.0.1", free_port())
    node = asyncio.create_task(serve(NodeConfig(str(target), None, address, data_dir=tmp_path), load))
    await eventually(loading.is_set)
    async with CALLER.channel(address, Identity.load_or_create(tmp_path).peer_id) as channel:
        said = await refusal(channel)
        assert isinstance(said, Refused)
        assert "still loading" in str(said)
        loaded.set()
        while await refusal(channel) is not None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    node.cancel()
    await asyncio.wait([node])


async def refusal(channel: grpc.aio.Channel) -> DsdError | None:
    request = describe_request()
    try:
        await stage_stub(channel).Describe(request, timeout=4)
    except grpc.aio.AioRpcError as failure:
        return error_of(failure, "the node")
    return None


@pytest.mark.faults("simulation")
@simulated
async def test_saved_layers_give_way_once_the_nodes_own_model_has_fewer(world, caplog) -> None:
    desk = world.add("desk")
    desk.start(FakeModel("sim/own", num_layers=8), layers="4:8", private=False)
    await world.until(lambda: desk.served)
    await desk.stop()
    desk.start(FakeModel("sim/own", num_layers=2))
    await world.until(lambda: desk.served or desk.error)
    assert (desk.error, desk.layers) == (None, range(2))
    assert "cannot have this node's saved --layers" in caplog.text


@simulated
async def test_a_members_saved_layers_give_way_once_its_swarm_has_switched_to_fewer(world, caplog) -> None:
    desk, attic = world.add("desk"), world.add("attic")
    desk.start(FakeModel("sim/old", num_layers=8))
    attic.start(layers="4:8")
    await world.until(lambda: attic.served)
    await attic.stop()
    world.switch(FakeModel("sim/new", num_layers=2))
    await world.until(lambda: desk.layers == range(2) and desk.served)
    attic.start()
    await world.until(lambda: attic.served or attic.error)
    assert attic.error is None
    assert "sim/new cannot have this node's saved --layers" in caplog.text
