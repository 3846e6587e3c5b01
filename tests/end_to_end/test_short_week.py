"""A short, fixed week of two machines under `dsd up`. tests/faults/week has its steps and checks, and the long ones."""

from contextlib import closing

import pytest

from tests.faults.week.week import Week

STEPS = (
    "chat desk", "tool_loop laptop", "idle_unload laptop", "rm laptop first", "chat desk", "fill_disk desk",
    "kill_when_idle desk", "day_passes", "up desk", "chat desk",
)  # fmt: skip


@pytest.mark.sampled("week")
@pytest.mark.parametrize(("steps", "cached"), [(("chat desk",) * 2, 1), (STEPS, 3)], ids=["two turns", "ten steps"])
def test_a_short_week_loses_nothing_and_waits_for_nothing(tmp_path, steps, cached):
    with closing(Week(tmp_path, seed=0)) as week:
        for report in week.live(steps):
            pytest.fail(report, pytrace=False)
    assert week.household.counts["turns cached"] == cached
