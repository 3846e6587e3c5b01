"""Whole nodes on the fake device, with a real client."""

import asyncio
import logging
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from dsd_client.swarm.peers.stage import coarsest_dtype
from dsd_core.address import Address
from dsd_core.errors import DsdError, OutOfCapacity
from dsd_core.system.tasks import cancel_all
from dsd_core.wire.hidden import DType
from dsd_node.commands.start import serve
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.phase import NodePhase
from dsd_node.placement.serving_plan import plan_serving
from tests.conftest import LAYERS, TinyModel, eventually, time_limit
from tests.engine.pytorch.fake_gpu.spans import ADVICE, ATTENTION, OUT_OF_MEMORY, fail
from tests.node.placement.test_joining import peer_with
from tests.swarm_client import swarm_client

PROMPT = list(range(3, 63))


@asynccontextmanager
async def node(model, directory, layers=None, **options):
    config = NodeConfig(str(model), layers, Address("127.0.0.1", 0), data_dir=directory, **options)
    status = NodeStatus(config)
    serving = asyncio.create_task(serve(config, status=status))
    try:
        await eventually(lambda: status.phase is NodePhase.SERVING or serving.done(), 60)
        assert not serving.done(), serving.exception()
        yield str(status.listening[0]), serving
    finally:
        await cancel_all([serving] if not serving.done() else [])


@pytest.fixture(autouse=True)
def no_traceback(caplog):
    yield
    assert [record for record in caplog.get_records("call") if record.exc_info and record.levelno > logging.DEBUG] == []


@pytest.fixture
def in_bf16(target, tokenizer, tmp_path):
    model = type(target.model).from_pretrained(target.directory, dtype=torch.bfloat16)
    model.save_pretrained(tmp_path / "bf16")
    tokenizer.save_pretrained(tmp_path / "bf16")
    return TinyModel(model.float(), tmp_path / "bf16")


async def test_a_prefill_that_runs_out_of_memory_still_gives_the_text_of_generate(target, tmp_path, hooks):
    async with node(target, tmp_path, device="fake") as (address, _), swarm_client([address], str(target), "none") as client:
        hooks.append(fail(OUT_OF_MEMORY[0], lambda name, args: name == ATTENTION and args[0].shape[2] > 16))
        result = await client.generate(PROMPT, max_tokens=8, temperature=0)
        target.greedy(PROMPT, 8).assert_same(result.token_ids)


@pytest.mark.parametrize("on", [("fake",), ("fake", "cpu"), ("cpu", "fake")], ids="-".join)
async def test_only_the_request_that_does_not_fit_is_refused(target, new_swarm, hooks, on):
    for index, device in enumerate(on):
        placed = SimpleNamespace(source=target.source, runtime=partial(target.source.runtime, device))
        await new_swarm.start(placed, range(index * LAYERS // len(on), (index + 1) * LAYERS // len(on)))
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        hooks.append(fail(OUT_OF_MEMORY[0], lambda name, args: name == ATTENTION and args[1].shape[2] > 40))
        with pytest.raises(OutOfCapacity, match=r"^[^\n]*the device fake ran out of memory[^\n]*$"):
            async with time_limit(10):
                await client.generate(PROMPT, max_tokens=8, temperature=0)
        result = await client.generate(PROMPT[:8], max_tokens=4, temperature=0, speculation="off")
        target.greedy(PROMPT[:8], 4).assert_same(result.token_ids)


async def test_a_node_whose_device_fails_leaves_with_its_reason_and_another_answers(target, tmp_path, hooks):
    async with (
        node(target, tmp_path / "gpu", device="fake") as (address, serving),
        node(target, tmp_path / "cpu", device="cpu", join=(address,), layers=f"0:{LAYERS}"),
        swarm_client([address], str(target), "none") as client,
        time_limit(40),
    ):
        hooks.append(fail(RuntimeError("CUDA error: unspecified launch failure" + ADVICE)))
        while not serving.done():
            result = await client.generate(PROMPT, max_tokens=4, temperature=0, lanes=2)
            target.greedy(PROMPT, 4).assert_same(result.token_ids)
            await asyncio.wait([serving], timeout=2)
    with pytest.raises(DsdError, match=r"^the device fake failed \(CUDA error: unspecified launch failure\), so [^\n]*$"):
        serving.result()


async def test_a_gpu_that_joins_a_cpu_computes_in_16_bits_and_tells_its_clients(in_bf16, tmp_path):
    async with (
        node(in_bf16, tmp_path / "cpu", device="cpu", layers="2:4") as (founder, _),
        node(in_bf16, tmp_path / "gpu", device="fake", layers="0:2", join=(founder,)) as (address, _),
        swarm_client([founder, address], str(in_bf16), "none") as client,
    ):
        assert len((await client.generate(PROMPT, max_tokens=4, temperature=0)).token_ids) == 4
        stages = await client._swarm.pipeline(in_bf16.source.shape)
        assert sorted(peer.weights for peer in await client.peers()) == ["bfloat16", "float32"]
    assert [stage.dtype for stage in stages] == [DType.FLOAT32] * 2
    assert (coarsest_dtype(stages), coarsest_dtype(stages[1:])) == (DType.BFLOAT16, DType.FLOAT32)


def test_a_gpu_needs_half_the_memory_of_its_cpu_founder(in_bf16):
    plans = [plan_serving(None, device, "auto", None, [peer_with(in_bf16, range(2))]) for device in ("fake", "cpu")]
    assert [plan.runtime.dtype for plan in plans] == [DType.FLOAT32] * 2
    assert 2 * plans[0].weight_bytes == plans[1].weight_bytes
