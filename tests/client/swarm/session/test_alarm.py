"""An alarm fires once, and never early."""

import asyncio
import itertools
import time
from collections.abc import Sequence

import pytest

from dsd_client.swarm.session.alarm import Alarm
from testbed.simulation.world import simulated

SOON, LATE = 0.02, 0.06


class Rung:
    """When it rang."""

    def __init__(self) -> None:
        self.times: list[float] = []
        self.alarm = Alarm(lambda: self.times.append(time.perf_counter()))


@pytest.mark.parametrize("settings", [[SOON], [LATE, SOON], [SOON, LATE], [LATE, SOON, LATE], [SOON, SOON]])
@simulated
async def test_an_alarm_fires_once_and_not_before_its_last_deadline(settings: Sequence[float]) -> None:
    rung, began = Rung(), time.perf_counter()
    for due in settings:
        rung.alarm.set(began + due)
    await asyncio.sleep(2 * LATE)
    (rang,) = rung.times
    assert rang >= began + settings[-1]


@pytest.mark.parametrize(("delay", "is_replaced"), [(SOON, True), (60.0, False)])
@simulated
async def test_postponing_replaces_only_a_timer_that_would_soon_wake_the_loop(delay: float, is_replaced: bool) -> None:
    alarm = Rung().alarm
    alarm.set(time.perf_counter() + delay)
    timer = alarm._timer
    alarm.set(time.perf_counter() + 120)
    assert timer.cancelled() == is_replaced
    alarm.stop()


@simulated
async def test_a_past_deadline_fires_immediately() -> None:
    rung = Rung()
    rung.alarm.set(time.perf_counter() - 1)
    await asyncio.sleep(SOON)
    assert len(rung.times) == 1


@simulated
async def test_a_stopped_alarm_does_not_fire_until_it_is_set_again() -> None:
    rung = Rung()
    rung.alarm.set(time.perf_counter() + SOON)
    rung.alarm.stop()
    rung.alarm.stop()
    await asyncio.sleep(2 * SOON)
    assert not rung.times
    rung.alarm.set(time.perf_counter())
    await asyncio.sleep(SOON)
    assert len(rung.times) == 1


@simulated
async def test_an_alarm_can_be_set_again_from_its_callback() -> None:
    rung: list[float] = []

    def ring() -> None:
        rung.append(time.perf_counter())
        if len(rung) < 3:
            alarm.set(rung[-1] + SOON / 2)

    alarm = Alarm(ring)
    alarm.set(time.perf_counter())
    await asyncio.sleep(2 * LATE)
    assert len(rung) == 3
    assert all(later - sooner >= SOON / 2 for sooner, later in itertools.pairwise(rung))
