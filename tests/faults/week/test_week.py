"""Random weeks of two and of three machines, and what their checks rest on."""

from contextlib import closing

import pytest

from tests.faults.week.checks.answers import LETTERS, NEAR_TIE
from tests.faults.week.checks.deadlines import EXCUSED_BY_LOAD
from tests.faults.week.model import LAYERS, Model, prompt_of
from tests.faults.week.week import Week
from tests.scale import count


@pytest.mark.parametrize("seed", range(count(2, 2, 12)))
def test_a_random_week_loses_nothing_and_waits_for_nothing(seed, tmp_path):
    with closing(Week(tmp_path, seed)) as week:
        for report in week.live(week.random_steps(count(40, 50, 500))):
            pytest.fail(report, pytrace=False)
    assert week.household.counts["turns cached"] > 0


@pytest.mark.wall_time
def test_a_week_on_a_calm_host_runs_into_no_short_deadline(tmp_path):
    """The other weeks share the cores, so their check excuses most short waits."""
    with closing(Week(tmp_path, seed=0)) as week:
        for report in week.live(week.random_steps(count(20, 20, 200))):
            pytest.fail(report, pytrace=False)
    assert not [what for what in week.household.counts if what.startswith(EXCUSED_BY_LOAD)]


def test_the_workers_link_is_back_by_the_second_answer_after_each_kind_of_break(tmp_path):
    breaks = "lose_worker_link desk", "lose_worker_link laptop", "pause laptop, resume laptop", "kill desk, up desk"
    steps = ", ".join(["chat desk", *(f"{each}, chat desk, chat desk" for each in breaks)])
    with closing(Week(tmp_path, seed=0)) as week:
        for report in week.live(steps.split(", ")):
            pytest.fail(report, pytrace=False)
    assert sum(count for what, count in week.household.counts.items() if "late inputs" in what) == 1 + 2 * len(breaks)


def test_every_layer_affects_the_answers():
    prompt = prompt_of([{"role": "user", "content": "the quick brown fox jumps over the lazy dog " * 4}])
    model = Model("first")
    logits = model.logits(prompt)[:, LETTERS]
    for layer in range(LAYERS):
        damaged = Model("first")
        damaged.tensors[f"blk.{layer}.attn_v"] = Model("first", edition=1).tensors[f"blk.{layer}.attn_v"]
        choices = damaged.logits(prompt)[:, LETTERS].argmax(axis=1)
        is_noticed = logits.max(axis=1) - logits[range(len(prompt)), choices] > NEAR_TIE
        assert is_noticed.mean() > 0.05, layer


def test_a_picker_returns_to_a_model_of_the_hub_and_to_the_founder_s_file(tmp_path):
    with closing(Week(tmp_path, seed=0)) as week:
        for report in week.live(["chat laptop", "pick laptop own", "chat laptop", "use own", "pick desk second"]):
            pytest.fail(report, pytrace=False)


@pytest.mark.parametrize("stopped", ["desk", "desk laptop"])
def test_a_file_that_the_founder_replaces_reaches_the_other_machine(stopped, tmp_path):
    with closing(Week(tmp_path, seed=0)) as week:
        for report in week.live(["use own", "chat desk", f"replace_file {stopped}", "chat desk", "chat laptop"]):
            pytest.fail(report, pytrace=False)
