"""The simulated lines of `distance`."""

import pytest

from benchmarks.speculation import distance
from dsd_core.speculation.schedules.schedule import Schedule
from testbed.emulation import ocean


@pytest.mark.faults("benchmarks")
async def test_a_far_card_that_decodes_ahead_beats_every_split_on_prose(capsys):
    await distance.main(["--answers", "1"])
    rows = [line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines() if line.startswith("│")]
    assert [name.strip() for name, *_ in rows] == list(distance.SETUPS)
    [ahead] = [float(prose) for *_, prose, schedule in rows if schedule.strip() == Schedule.AHEAD]
    others = [float(prose) for *_, prose, schedule in rows if schedule.strip() == Schedule.TREES]
    assert ahead > 1.5 * max(others)


def test_the_default_choice_takes_the_larger_drafter_if_it_fits():
    assert (ocean.default_drafter(), ocean.default_drafter(free_bytes=0)) == (ocean.LARGER_DRAFTER, ocean.SMALL_DRAFTER)


def test_both_drafters_were_recorded_on_the_same_answers():
    larger, small = ocean.LARGER_DRAFTER.traces(), ocean.SMALL_DRAFTER.traces()
    assert [trace.tokens for trace in larger] == [trace.tokens for trace in small]
    assert all(one.hit_rate() > other.hit_rate() for one, other in zip(larger, small, strict=True))
