"""A node says once that an upgrade has shortened its pipeline's context."""

import json
import logging
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.membership.record import Capacity, PlacementInfo, State
from dsd_engine.model.memory_options import MemoryOptions
from dsd_node.serving_history import SPANS_FILE, write_placed_span
from dsd_node.sizing import Sizing
from dsd_node.upgraded_context import WATCHED_SECONDS, announce_price_of_head, contexts_of_other_stages
from tests.node.placement.home_models import gpt_oss_120b, qwen3_8b
from tests.node.placement.test_drafts_memory import head_of
from tests.node.placement.test_homes import GAMING_PC, GIB, pc, plan_of
from tests.node.placement.test_last_stage import holder

WARNING = (
    "the context is now 20,000 tokens, and was up to 39,000 before the upgrade; "
    "to restore it, pass --context-length 39000 on each machine"
)


@pytest.fixture
def load(tmp_path, monkeypatch):
    """A function that notes a loaded span with some context, beside stages with `others`, as 0.9.0 did if `is_released`."""
    plan, span = plan_of(qwen3_8b(tmp_path), GAMING_PC), SimpleNamespace(layers=range(36))
    monkeypatch.setattr("dsd_node.serving_history.FileClaim.of", lambda span: SimpleNamespace(spans=[]))

    def load(context, *others, is_released=False, now=0):
        monkeypatch.setattr("dsd_node.serving_history.time", SimpleNamespace(time=lambda: 1_800_000_000 + now))
        write_placed_span(tmp_path, plan, span, context, others)
        if is_released:
            stored = json.loads((tmp_path / SPANS_FILE).read_text())
            del stored["spans"][0]["upgrade"], stored["spans"][0]["split_rule"]
            (tmp_path / SPANS_FILE).write_text(json.dumps(stored))

    return load


@pytest.mark.parametrize("contexts", [[20_000, 20_000, 10_000], [39_000, 40_000, 20_000]], ids=["at once", "after a move"])
def test_a_shorter_context_is_announced_once_with_the_flag_that_restores_it(load, caplog, contexts):
    load(39_000, is_released=True)
    for context in contexts:
        load(context)
    assert caplog.messages == [WARNING]


def test_the_figures_are_those_of_the_pipeline(load, caplog):
    load(200_000, is_released=True)
    load(80_000, 39_000)
    assert not caplog.messages, "another stage limits the context, as before"
    load(25_000, 20_000)
    assert caplog.messages == [WARNING]


def test_a_context_within_a_tenth_counts_as_kept(load, caplog):
    load(39_000, is_released=True)
    load(35_500)
    assert not caplog.messages


def test_a_much_later_change_is_not_blamed_on_the_upgrade(load, caplog):
    load(39_000, is_released=True)
    load(39_000)
    load(39_000, now=WATCHED_SECONDS - 1)
    load(20_000, now=WATCHED_SECONDS + 1)
    assert not caplog.messages


def test_a_watch_is_read_as_it_was_first_stored(load, tmp_path, caplog):
    load(39_000)
    stored = json.loads((tmp_path / SPANS_FILE).read_text())
    stored["spans"][0]["upgrade"] = {"context": 39_000, "until": 1_800_604_800}
    (tmp_path / SPANS_FILE).write_text(json.dumps(stored))
    load(20_000)
    assert caplog.messages == [WARNING]


def test_an_upgrade_from_0_11_0_is_watched_although_its_own_watch_has_ended(load, tmp_path, caplog):
    load(39_000)
    stored = json.loads((tmp_path / SPANS_FILE).read_text())
    assert stored["spans"][0].pop("split_rule") == 3
    (tmp_path / SPANS_FILE).write_text(json.dumps(stored))
    load(20_000)
    load(10_000)
    assert caplog.messages == [WARNING]


def test_nothing_is_announced_without_an_upgrade(load, caplog):
    load(39_000)
    load(20_000)
    assert not caplog.messages


def test_only_the_serving_stages_of_other_layers_limit_the_pipeline(tmp_path):
    plan = plan_of(qwen3_8b(tmp_path), GAMING_PC)
    stage = replace(holder(plan, range(18, 36)), capacity=Capacity(0, 8000, context_tokens=7000))
    spare, loading = replace(stage, placement=PlacementInfo(is_spare=True)), replace(stage, state=State.JOINING)
    assert contexts_of_other_stages(plan, range(18), [stage, spare, loading, holder(plan, range(18))]) == [7000]


@pytest.mark.parametrize(("spare_gib", "is_announced"), [(2.4, True), (20, False)])
def test_fixed_layers_name_the_context_that_their_head_costs(tmp_path, caplog, spare_gib, is_announced):
    model, span = gpt_oss_120b(tmp_path), range(24, 36)
    budget = plan_of(model, pc(60)).size.span_bytes(span) + int(spare_gib * GIB)
    plan = plan_of(model, pc(60), Sizing(options=MemoryOptions(budget=budget)))
    with caplog.at_level(logging.INFO, "dsd_node.upgraded_context"):
        announce_price_of_head(plan.expecting_head(plan.runtime.with_head(head_of(plan, tmp_path))), span)
    before = f"from {plan.stage_planner.plan(span).context:,} to "
    expected = [True] if is_announced else []
    assert [before in line and line.endswith("pass --draft-head off") for line in caplog.messages] == expected
