"""`dsd up` names the faster `--context-length` on a machine whose weights spill."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner

from dsd_core.system.tasks import in_background
from dsd_launcher import context_advice, speed_advice
from dsd_launcher.speed_advice import SpeedAdvice
from dsd_node.forecast.context_advice import ContextAdvisor
from tests.node.forecast.test_longer_context import MODEL, running
from tests.node.forecast.test_swarm_plan import hub, model_named

__all__ = ["hub"]

SPILLING, ON_GPU = {"layout": "a", "spilled_bytes": 1}, {"layout": "b", "spilled_bytes": 0}


async def test_it_is_planned_once_weights_spill_in_a_pipeline_and_said_once(monkeypatch):
    lines, programs = [], []

    async def run_child(program, stop, on_event, on_log):
        programs.append(program)
        on_event({"event": "started", "pid": 1})
        on_event({"event": "faster", "message": "try 8192"})

    async def plans_after(ready, context):
        advice.on_ready(ready)
        advice.on_swarm({"context_length": context})
        for _ in range(10):
            await asyncio.sleep(0)
        return len(programs)

    monkeypatch.setattr(speed_advice, "run_child", run_child)
    monkeypatch.setattr(speed_advice, "SETTLED_SECONDS", 0)
    advice = SpeedAdvice(lines.append, lambda level, text: None)
    async with in_background(advice.run(Path("home"))):
        changes = (ON_GPU, 40_000), (SPILLING, None), (SPILLING, 33_000), (SPILLING, 34_000)
        assert [await plans_after(*change) for change in changes] == [0, 0, 1, 2]
    assert (lines, programs[0].module) == (["faster: try 8192"], context_advice.__name__)


@pytest.mark.faults("commands")
def test_the_child_plans_it_for_the_running_machines(monkeypatch, tmp_path):
    swarm = SimpleNamespace(advisor=ContextAdvisor(model_named(MODEL), running("10.6+10.6")))
    monkeypatch.setattr(context_advice, "_running_swarm", AsyncMock(return_value=swarm))
    event = json.loads(CliRunner().invoke(context_advice.print_faster_setting, [str(tmp_path)], catch_exceptions=False).stdout)
    assert event["message"].startswith("`dsd up --context-length 8192` on desk and den gives about 35 tokens/s instead of 2")
