"""A load that the node no longer wants is ended, although llama.cpp is still reading its weights."""

import asyncio
import logging
from types import SimpleNamespace

import psutil
import pytest

from dsd_core.waiting import Reason
from dsd_engine.llama_cpp.heads import head
from dsd_engine.loader.find import find_model
from dsd_engine.model.load_attempt import LoadAbandoned, LoadAttempt
from dsd_node.limits.pause_policy import Pause
from dsd_node.node_status import NodeStatus
from dsd_node.placement.serving_plan import plan_runtime
from dsd_node.sizing import DEFAULT_SIZING
from dsd_node.span_loader import SpanLoader
from testbed.emulation.virtual_gpu.machine import gaming_pc
from testbed.emulation.virtual_gpu.swarm import START_SECONDS
from tests.conftest import eventually, time_limit
from tests.engine.llama_cpp.heads.tiny_heads import headed_model

STALL = """
import os, pathlib, time
from dsd_engine.llama_cpp.worker.tensor_placement import TensorPlacement
mark, on_tensor = pathlib.Path({mark!r}), TensorPlacement._on_tensor
def stall_once(*arguments):
    if not mark.exists():
        mark.write_text(str(os.getpid()))
        time.sleep(3600)
    return on_tensor(*arguments)
TensorPlacement._on_tensor = stall_once
"""


@pytest.fixture
def node(rig, tmp_path, caplog):
    """The parts of a node whose first load of weights never ends by itself."""
    machine, mark = rig.machine(gaming_pc(8)), tmp_path / "stalled"
    with machine.entered():
        source = find_model(str(rig.model("Qwen3-0.6B", layers=4)))
        plan = plan_runtime(source, source.runtime("cuda"), DEFAULT_SIZING)
        machine.patch_workers(STALL.format(mark=str(mark)))
        status = NodeStatus(SimpleNamespace(wait=False, json=False, hours=None))
        current = SimpleNamespace(plan=plan, first=plan, layers=range(3), config=SimpleNamespace(data_dir=None))
        last_served = SimpleNamespace(note=lambda *_: None)
        loader = SpanLoader(lambda plan, layers: plan.runtime.load(layers), current, "off", status, last_served)

        async def stalled_worker():
            await eventually(lambda: mark.exists() and mark.read_text(), START_SECONDS)
            return int(mark.read_text())

        yield SimpleNamespace(loader=loader, status=status, current=current, stalled_worker=stalled_worker)
        loader.close()
    assert not [record for record in caplog.get_records("call") if record.levelno >= logging.WARNING], "no fallback was tried"


async def test_a_move_kills_the_loading_worker_and_loads_the_other_layers(node):
    moves = asyncio.Queue()
    mover = SimpleNamespace(
        plan_to_load=node.current.plan,
        wait_for_download=lambda: asyncio.sleep(0),
        next_move=moves.get,
        begin=lambda layers: setattr(node.current, "layers", layers),
    )
    loading = asyncio.create_task(node.loader.load(mover))
    worker = await node.stalled_worker()
    moves.put_nowait(range(2))
    async with time_limit(START_SECONDS):
        span = await loading
    span.close()
    assert (span.layers, psutil.pid_exists(worker)) == (range(2), False)


async def test_a_pause_kills_the_loading_worker(node):
    loading = asyncio.create_task(node.loader.load(None))
    worker = await node.stalled_worker()
    node.status.report_pausing(Pause(Reason.PAUSED))
    with pytest.raises(LoadAbandoned):
        async with time_limit(START_SECONDS):
            await loading
    assert not psutil.pid_exists(worker)


def test_a_complete_load_keeps_its_worker_and_a_later_one_does_not_begin(node, tmp_path):
    (tmp_path / "stalled").touch()
    attempt, runtime = LoadAttempt(), node.current.plan.runtime
    span = attempt.run(lambda: runtime.load(range(2)))
    attempt.abandon()
    assert not span.context.worker.ended
    span.close()
    with pytest.raises(LoadAbandoned):
        attempt.run(lambda: runtime.load(range(2)))


def test_a_load_that_is_abandoned_during_the_heads_self_test_does_not_blame_the_head(tmp_path, caplog, monkeypatch):
    attempt, step_fault = LoadAttempt(), head.step_fault

    def abandon_and_check(*arguments):
        attempt.abandon()
        return step_fault(*arguments)

    monkeypatch.setattr(head, "step_fault", abandon_and_check)
    with pytest.raises(LoadAbandoned):
        attempt.run(headed_model("mtp-qwen35", tmp_path).__enter__)
    assert "self-test" not in caplog.text
