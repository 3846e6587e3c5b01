"""Audits on two stages and a spare for the second: their rows, their deadline, and the conversation's cached prefix."""

import asyncio
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_client import SamplingParams
from dsd_client.cli.commands.options import AuditRate
from dsd_client.swarm.session import audit_lane, auditing
from dsd_client.swarm.session.audited_stages import AuditedStages
from dsd_core.speculation.events import LanePrefilled
from dsd_node.limits.quotas import Limits
from testbed.simulation.world import simulated
from tests.client.swarm.session.test_auditing import heard, make_liar
from tests.conftest import LAYERS, eventually
from tests.swarm_client import swarm_client

TEXT = random.Random(1).choices(range(1, 300), k=500)
ANSWER = 6


@pytest.fixture(autouse=True)
def known_stages(monkeypatch):
    """Only the draws start audits, as in a private swarm. test_first_audits.py has those of new stages."""
    monkeypatch.setattr(AuditedStages, "is_due", lambda *_: False)


@pytest.fixture
def draw(monkeypatch):
    """The next random number: 0 starts an audit, and 1 does not."""
    draw = SimpleNamespace(value=1.0, random=lambda: draw.value)
    monkeypatch.setattr(auditing, "_RANDOM", draw)
    return draw


async def start(swarm, model, *, spares=1, first_tokens=None, keep_seconds=600.0):
    lasts = [await swarm.start(model, range(2, LAYERS), keep_seconds=keep_seconds) for _ in range(1 + spares)]
    limits = Limits(lasts[0].engine.span.kv_bytes(first_tokens), peer_share=1.0, is_private=True) if first_tokens else None
    return await swarm.start(model, range(2), limits, keep_seconds=keep_seconds), lasts


def rows(*nodes):
    for node in nodes:
        node.metrics.collect()
    return sum(node.metrics._computed._value.get() for node in nodes)


def pin_route(client, lasts):
    """Let the first of `lasts` serve all requests. Between equal stages, noise in the probes would decide."""
    choose, spares = client._swarm.pipeline, frozenset(node.peer for node in lasts[1:])

    async def pipeline(model, wishes, **options):
        return await choose(model, replace(wishes, serving=wishes.serving or spares), **options)

    client._swarm.pipeline = pipeline


async def turn(client, prompt, seconds=60):
    sampling = SamplingParams(temperature=1.0, seed=len(prompt), logit_bias=((0, -100.0),))
    result = await client.generate(prompt, max_new_tokens=ANSWER, sampling=sampling)
    if client._shared.auditor:
        await heard(client._shared.auditor, seconds)
    return result


@pytest.mark.faults("audits")
async def test_a_spare_computes_nothing_until_an_audit_checks_all_answers_in_one_context(new_swarm, target, draw):
    _, lasts = await start(new_swarm, target)
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        pin_route(client, lasts)
        for length in (256, 320):
            await turn(client, TEXT[:length])
        assert rows(lasts[1]) == 0, "neither a standby lane nor a probation"
        draw.value = 0
        await turn(client, TEXT[:384])
        assert client._shared.auditor.blocks_passed == client._shared.auditor.blocks_heard == 6
        assert rows(lasts[1]) == 384 + 3 * (ANSWER - 1)


@pytest.mark.faults("audits")
async def test_without_a_prefix_cache_an_audit_checks_only_the_latest_answer(new_swarm, target, draw):
    _, lasts = await start(new_swarm, target, keep_seconds=0.0)
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        pin_route(client, lasts)
        await turn(client, TEXT[:256])
        draw.value = 0
        await turn(client, TEXT[:320])
        assert rows(lasts[1]) == 320 + ANSWER - 1


@pytest.mark.faults("audits")
async def test_a_later_audit_bans_a_stage_that_lied_in_one_earlier_turn(new_swarm, target, draw):
    _, lasts = await start(new_swarm, target, spares=2)
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        pin_route(client, lasts)
        honest = lasts[0].engine._deliver
        make_liar(lasts[0])
        await turn(client, TEXT[:256])
        lasts[0].engine._deliver, draw.value = honest, 0
        assert not client._shared.auditor.book.banned
        await turn(client, TEXT[:320])
        assert client._shared.auditor.book.banned == {lasts[0].peer}


@pytest.mark.faults("audits")
@pytest.mark.parametrize("audit", ["auto", 0.05])
async def test_an_audit_leaves_the_conversations_prefix_on_a_shared_stage(new_swarm, target, draw, audit):
    first, lasts = await start(new_swarm, target)
    draw.value = 0
    async with swarm_client(new_swarm.addresses, str(target), "none", audit=audit) as client:
        pin_route(client, lasts)
        answer = await turn(client, TEXT[:256])
        await eventually(lambda: new_swarm.sessions == 0)
        assert len({prefix.caller for prefix in first.service._kv_allocator.kept}) == 2
        following = await turn(client, [*TEXT[:256], *answer.token_ids, 7])
        assert following.stats.cached_tokens == 256 + ANSWER - 1
        assert client._shared.auditor.blocks_passed == 4


@pytest.mark.faults("audits")
@pytest.mark.parametrize("limit", ["idle", "overdue", "explicit rate"])
@simulated
async def test_an_audit_evicts_no_running_conversation_and_is_not_skipped(new_swarm, target, draw, monkeypatch, limit):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(auditing, "time", clock)
    monkeypatch.setattr(auditing, "LONG_CONTEXT_TOKENS", 256)
    if limit == "overdue":
        monkeypatch.setattr(auditing, "MAX_POSTPONED_SECONDS", 60)
    _, lasts = await start(new_swarm, target, first_tokens=600)
    draw.value = 0
    async with swarm_client(
        new_swarm.addresses, str(target), "none", audit=1.0 if limit == "explicit rate" else "auto"
    ) as client:
        pin_route(client, lasts)
        await turn(client, TEXT[:384])
        assert (await turn(client, TEXT[:448])).stats.cached_tokens == 384
        assert client._shared.auditor.blocks_checked == (4 if limit == "explicit rate" else 0)
        clock.now = auditing.PREFIX_TTL_SECONDS if limit == "idle" else 60
        await asyncio.sleep(auditing.CAPACITY_RETRY_SECONDS)
        await eventually(lambda: client._shared.auditor.blocks_passed == 4)


async def test_each_chunk_renews_an_audits_deadline_and_single_rows_do_not():
    lane = audit_lane.AuditLane(SimpleNamespace(held=((), 0)), [1] * 100_000, [99_999])
    for row in range(1, 100_000):
        lane._now = lambda row=row: row
        lane._on_event(LanePrefilled(0, row))
        if row >= audit_lane.CHUNK:
            assert lane._clock.deadline == row - row % audit_lane.CHUNK + audit_lane.CHUNK_SECONDS


@simulated
async def test_an_audit_of_a_frozen_checker_is_abandoned(new_swarm, target, draw, monkeypatch, caplog):
    caplog.set_level("DEBUG", auditing.__name__)
    _, lasts = await start(new_swarm, target)
    monkeypatch.setattr(lasts[1].engine, "compute", lambda *_, **__: asyncio.Event().wait())
    draw.value = 0
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        pin_route(client, lasts)
        await turn(client, TEXT[:8], seconds=2 * audit_lane.CHUNK_SECONDS)
    assert any("an audit was abandoned" in line and "no progress" in line for line in caplog.messages)


@pytest.mark.parametrize(("given", "expected"), [("auto", "auto"), ("0.05", 0.05), (0.05, 0.05), ("off", None)])
def test_an_explicit_rate_is_not_the_default(given, expected):
    assert AuditRate().convert(given, None, None) == expected


@pytest.mark.faults("audits")
async def test_default_audits_add_at_most_a_tenth_to_the_rows_of_real_stages(new_swarm, target, monkeypatch):
    monkeypatch.setattr(auditing, "_RANDOM", random.Random(1))
    _, lasts = await start(new_swarm, target)

    async def mean_rows(conversations, **options):
        before = rows(*new_swarm.nodes)
        for _ in range(conversations):
            async with swarm_client(new_swarm.addresses, str(target), "none", **options) as client:
                pin_route(client, lasts)
                for length in (64, 128):
                    await turn(client, TEXT[:length])
        return (rows(*new_swarm.nodes) - before) / conversations

    without, by_default, with_rate = await mean_rows(3, audit=None), await mean_rows(80), await mean_rows(3, audit=0.05)
    print(f"rows over none: {by_default / without:.3f} by default, {with_rate / without:.3f} with a rate of 0.05")
    assert 1.01 < by_default / without <= 1.1
    assert with_rate / without > 1.9
