"""A running node takes a shorter context, and refuses a named draft model that its gateway would have to go without."""

import asyncio
from dataclasses import replace

import pytest

from dsd_core.errors import OutOfCapacity, VocabularyMismatch
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import DrafterSize, require_drafter
from dsd_node import control, reloading
from dsd_node.placement import serving_plan
from dsd_node.sizing import Sizing
from testbed.simulation.model import SMALL
from testbed.simulation.world import simulated
from tests.engine.weights.gguf.small_model import VOCABULARY, write_model
from tests.node.placement.home_models import qwen3_8b
from tests.node.placement.test_homes import GIB, pc, plan_of


def test_a_drafter_must_share_tokens_with_the_model(tmp_path):
    target = find_model(str(write_model(tmp_path / "target.gguf")))
    require_drafter(str(write_model(tmp_path / "sibling.gguf", seed=1)), target)
    other = write_model(tmp_path / "other.gguf", {"tokenizer.ggml.tokens": [f"other {number}" for number in range(VOCABULARY)]})
    with pytest.raises(VocabularyMismatch, match="shares too few tokens"):
        require_drafter(str(other), target)


def test_a_named_drafter_must_fit_but_an_automatic_one_need_not(tmp_path, monkeypatch):
    monkeypatch.setattr(reloading, "require_drafter", lambda name, target: None)
    monkeypatch.setattr(serving_plan, "drafter_size", lambda model, choice: DrafterSize(memory=4 * GIB))
    roomy, tight = (plan_of(qwen3_8b(tmp_path), pc(gib), Sizing(drafter="org/large")) for gib in (16, 8))
    reloading._require_named_drafter(roomy, roomy.all_layers)
    reloading._require_named_drafter(replace(tight, sizing=Sizing(drafter="auto")), tight.all_layers)
    with pytest.raises(OutOfCapacity, match="of memory that org/large would take"):
        reloading._require_named_drafter(tight, tight.all_layers)


@simulated
async def test_a_running_node_takes_a_shorter_context_and_the_default_again_and_tells_its_peers(world):
    desk = world.add("desk")
    desk.start(SMALL, sizing=Sizing(2000))
    await world.until(lambda: desk.served)
    for tokens in (500, None):
        control.ask(desk.data_dir, control.Reload(None, {"context_length": tokens}))
        await world.until(lambda: (report := control.read_report(desk.data_dir)) and report.has_ended)
        assert control.read_report(desk.data_dir).step == control.Step.DONE
        await asyncio.sleep(3)
        (record,) = await world.records(desk)
        assert record.placement.profile.given_context == (tokens or 0)
