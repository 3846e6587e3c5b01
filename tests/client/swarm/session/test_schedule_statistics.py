"""A request's statistics name its schedule, with the reason and the predicted speed."""

import pytest

from dsd_client.gateway.protocol.events import Finished
from dsd_client.gateway.protocol.telemetry import telemetry
from testbed.simulation.model import SMALL
from testbed.simulation.world import simulated

PROMPT, TOKENS = list(b"abcdefghijklmnopqrstuvwxyz" * 2), 48


@simulated
async def test_each_request_reports_its_own_schedule(world):
    world.add("desk").start(SMALL)
    await world.until_served()
    async with world.client(drafter="ngram") as client:
        result = await client.generate(PROMPT, max_new_tokens=TOKENS, speculation="blocking")
        plain = (await client.generate(PROMPT, max_new_tokens=2, schedule="plain")).stats
        ahead = (await client.generate(PROMPT, max_new_tokens=3, speculation="off")).stats
        single = (await client.generate(PROMPT, max_new_tokens=1)).stats
    shown = telemetry([Finished(0, result, ())])
    measured = (TOKENS - 1) / (result.stats.seconds - result.stats.seconds_to_first_token)
    assert (shown["schedule"], shown["schedule_reason"]) == ("rounds", "speculation is set to blocking")
    assert shown["predicted_tokens_per_second"] == pytest.approx(measured, rel=0.3)
    assert (plain.schedule, plain.predicted_tokens_per_second) == ("plain", 0.0)
    assert (ahead.schedule, ahead.frames) == ("decoding ahead", 2)
    assert (single.schedule, single.schedule_reason, single.predicted_tokens_per_second) == ("", "", 0.0)
