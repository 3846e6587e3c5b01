"""A node serves only within its --hours, and its swarm sees what it does."""

import asyncio
import random
from datetime import datetime

import pytest

from dsd_core.errors import UsageError
from dsd_core.reporting.missing_machines import describe_departure
from dsd_node import pauses
from dsd_node.commands.start import serve
from dsd_node.limits import hours
from dsd_node.limits.hours import Hours
from tests.conftest import LAYERS, eventually
from tests.node.placement.test_newcomers import config, nodes, stopped
from tests.swarm_client import swarm_client

__all__ = ["nodes"]


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("22-7", [22 * 60, 0, 7 * 60 - 1], [7 * 60, 22 * 60 - 1]),
        ("9-12, 14:30-18", [9 * 60, 14 * 60 + 30], [12 * 60, 14 * 60 + 29, 18 * 60]),
        ("18-24", [24 * 60 - 1], [0]),
        ("18-0", [24 * 60 - 1], [0]),
        ("0-24", [0, 24 * 60 - 1], []),
    ],
)
def test_a_period_includes_its_start_and_not_its_end(text, inside, outside):
    assert Hours.parse(text).minutes & {*inside, *outside} == set(inside)


@pytest.mark.parametrize("text", ["", "7", "7-7", "24-3", "9-25", "9:60-10", "9am-5pm", "9-12,", "-1-3"])
def test_bad_hours_are_refused_with_an_example(text):
    with pytest.raises(UsageError, match="such as 22-7"):
        Hours.parse(text)


def test_any_text_gives_some_minutes_of_a_day_or_a_usage_error():
    draw = random.Random(0)
    for _ in range(2000):
        try:
            minutes = Hours.parse("".join(draw.choices("0123459--:, ", k=draw.randrange(8)))).minutes
        except UsageError:
            continue
        assert 0 <= min(minutes) <= max(minutes) < hours.DAY_MINUTES


async def survey_until(client, holds):
    async with asyncio.timeout(60):
        while not holds(found := await client.survey()):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    return found


@pytest.mark.faults("sessions")
async def test_a_node_comes_and_goes_with_its_hours(target, nodes, monkeypatch, tmp_path, caplog):
    clock = [12 * 60]
    monkeypatch.setattr(pauses, "local_time", lambda: datetime(2026, 1, 1, *divmod(clock[0], 60)))
    async with stopped(nodes):
        (first,) = await nodes.start(config((), model=str(target), layers="0:2", name="desk"))
        nightly = config([first["join"]], layers=f"2:{LAYERS}", name="night", hours=Hours.parse("22-7"), data_dir=tmp_path)
        nodes.running.append(asyncio.create_task(serve(nightly)))
        await eventually(lambda: "it serves from 22:00" in caplog.text)
        clock[0] = 22 * 60
        await nodes.another()
        async with swarm_client([first["join"]], str(target), "none") as client:
            for _ in range(2):
                clock[0] = 23 * 60
                await survey_until(client, lambda found: not found.problem)
                answer = await client.generate(list(range(5, 12)), max_new_tokens=4)
                target.greedy(list(range(5, 12)), 4).assert_same(answer.token_ids)
                clock[0] = 7 * 60
                found = await survey_until(client, lambda found: found.problem and found.departed)
                assert describe_departure(found.departed[0]).startswith(f"night (layers 2:{LAYERS}) ended its --hours")


@pytest.mark.faults("sessions")
async def test_a_survey_shows_the_work_and_the_weak_points_of_real_nodes(target, nodes):
    async with stopped(nodes):
        (first,) = await nodes.start(config((), model=str(target), layers="0:2", name="first"))
        for name, layers in (("last", f"2:{LAYERS}"), ("stray", "1:3")):
            await nodes.start(config([first["join"]], layers=layers, name=name))
        async with swarm_client([first["join"]], str(target), "none") as client:
            await client.generate(list(range(5, 12)), max_new_tokens=4, speculation="off")
            found = await survey_until(client, lambda found: sum((one.computed_tokens or 0) >= 10 for one in found.peers) == 2)
    facts = {peer.name: (peer.sessions, peer.served_requests, peer.lacks_replica, peer.is_unconnected) for peer in found.peers}
    assert facts == {"first": (0, 1, True, False), "last": (0, 1, True, False), "stray": (0, None, False, True)}
    assert [peer.bottleneck for peer in found.peers if peer.bottleneck] == ["compute"]
