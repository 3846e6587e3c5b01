"""Plug-ins in requests to real nodes."""

import asyncio
import json
import threading
import traceback

import pytest

from dsd_client import Client, DraftedToken, Fate, Origin, PluginFailed, SamplingParams
from dsd_client.swarm.conversation_options import complete
from dsd_client.swarm.plugins.drafter import PluginSource
from dsd_client.swarm.plugins.runner import PluginRunner
from dsd_client.swarm.session.setup import may_use_head
from dsd_core.speculation.acceptance.acceptance import adaptive_rule
from dsd_core.speculation.drafting.guessers import NgramGuesser
from dsd_engine.drafters.local import NgramSource
from tests.client.swarm.session.test_auditing import heard, start, strikes
from tests.conftest import eventually
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("sessions")

PROMPT = [5, 6, 7, 8, 9]
SAMPLING = SamplingParams(temperature=0.9, seed=11)
DRAFTING = {"speculation": "blocking", "lookahead": 4, "sampling": SAMPLING, "max_tokens": 24}


def anything(draft, importance):
    return True


class Repeats:
    """This drafter proposes the last tokens again, with the most extreme confidences, and one of them twice."""

    def guess(self, contexts, count):
        texts = [[*contexts.trunk, *tail] for tail in contexts.tails]
        return [[DraftedToken(text[-1], 1.0), DraftedToken(text[-1], 1.0), DraftedToken(text[-2], 0.0)] for text in texts]


@pytest.mark.parametrize("speculation", ["blocking", "streaming"])
@pytest.mark.parametrize("kind", [Repeats, NgramGuesser])
async def test_a_drafter_changes_no_token(swarms, target, kind, speculation):
    async with Client(swarms[2].addresses, str(target), kind()) as client:
        result = await client.generate(PROMPT * 2, **DRAFTING | {"speculation": speculation})
    target.sampled(PROMPT * 2, 24, SAMPLING).assert_same(result.token_ids)
    assert result.stats.drafter == kind.__name__
    assert result.stats.drafted or speculation == "streaming"
    assert result.drafts == []


def test_no_draft_head_takes_the_place_of_a_plugin():
    assert may_use_head(complete({}), NgramSource(None))
    assert not may_use_head(complete({}), PluginSource(Repeats(), 10, PluginRunner(1.0)))


async def test_forced_rounds_send_drafts_that_never_pay(swarms, target):
    class Wrong:
        def guess(self, contexts, count):
            return [[DraftedToken(3, 0.0)] for _ in contexts.tails]

    async with Client(swarms[2].addresses, str(target), Wrong()) as client:
        result = await client.generate(PROMPT, schedule="rounds", sampling=SAMPLING, max_tokens=24)
    assert result.stats.schedule == "rounds"
    assert result.stats.wasted > 2 * result.stats.frames


async def test_the_record_agrees_with_the_tokens_and_with_what_the_plugins_saw(swarms, target, drafter):
    seen = {}

    def signal(draft):
        return draft.token % 2

    def rule(draft, importance):
        seen[len(draft.context) - len(PROMPT), draft.token] = draft.gap, importance
        return importance == 0

    async with Client(swarms[2].addresses, str(target), str(drafter)) as client:
        options = DRAFTING | {"max_tokens": 64, "record_drafts": True}
        result = await client.generate(PROMPT, acceptance=rule, importance=signal, **options)
        exact = await client.generate(PROMPT, **options)
    stats = result.stats
    assert (stats.acceptance_mode, stats.latency_factor, stats.kl_bound_nats) == ("custom", 1.0, None)
    assert {draft.fate for draft in result.drafts} == set(Fate)
    for draft in result.drafts:
        token = result.tokens[draft.position]
        assert (draft.fate is Fate.REJECTED) == (draft.token != token.id)
        assert draft.importance == draft.token % 2
        if draft.fate is Fate.RELAXED:
            assert seen[draft.position, draft.token] == (draft.gap, 0) == (token.drift, 0)
    assert sum(draft.fate is Fate.RELAXED for draft in result.drafts) == stats.relaxed
    assert json.loads(json.dumps(result.as_json()))["drafts"][0]["fate"] == result.drafts[0].fate.value
    target.sampled(PROMPT, 64, SAMPLING).assert_same(exact.token_ids)
    assert {draft.fate for draft in exact.drafts} == {Fate.ACCEPTED, Fate.REJECTED}
    assert all(0 <= draft.importance <= 1 for draft in exact.drafts)


@pytest.mark.usefixtures("random_text_is_prose")
async def test_dsds_own_rule_decides_the_same_as_a_plugin(swarms, target, drafter):
    options = DRAFTING | {"tolerance": 1.0, "latency_factor": 1.0, "importance": lambda _: 0.25}
    async with Client(swarms[2].addresses, str(target), str(drafter), memory_of_answers=False) as client:
        own = await client.generate(PROMPT, acceptance="adaptive", **options)
        plugged = await client.generate(PROMPT, acceptance=adaptive_rule, **options)
    assert plugged.token_ids == own.token_ids
    assert own.stats.relaxed > 0


@pytest.mark.parametrize("speculation", ["blocking", "streaming"])
async def test_a_rule_that_accepts_anything_passes_every_audit(new_swarm, target, drafter, speculation, monkeypatch):
    monkeypatch.setattr("dsd_core.speculation.schedules.guard.MAX_DEFICIT", 1e9)
    nodes = await start(new_swarm, target, 3)
    async with swarm_client([node.address for node in nodes], str(target), str(drafter), audit=1.0) as client:
        auditor, options = client._shared.auditor, DRAFTING | {"max_tokens": 48, "speculation": speculation}
        result = await client.generate(PROMPT, acceptance=anything, **options)
        await heard(auditor)
    assert any(token.origin is Origin.RELAXED for token in result.tokens) or speculation == "streaming"
    assert auditor.blocks_passed == auditor.blocks_checked == auditor.blocks_heard > 0
    assert strikes(auditor, nodes) == [0, 0, 0]


class Faulty(Repeats):
    """All three plug-ins in one. The first call of `role` runs `fault`."""

    def __init__(self, role, fault):
        self._faults = {role: fault}

    def guess(self, contexts, count):
        self._faults.pop("drafter", int)()
        return super().guess(contexts, count)

    def rule(self, draft, importance):
        self._faults.pop("rule", int)()
        return False

    def signal(self, draft):
        self._faults.pop("signal", int)()
        return 0.5


def faulty_request(role, fault, drafter):
    """Return the client's drafter, and the options of a request in which the plug-in `role` runs `fault`."""
    faulty = Faulty(role, fault)
    return faulty if role == "drafter" else str(drafter), DRAFTING | {"acceptance": faulty.rule, "importance": faulty.signal}


def frames_of(error):
    return [frame.name for frame in traceback.extract_tb(error.__cause__.__traceback__)]


@pytest.mark.parametrize("role", ["drafter", "rule", "signal"])
async def test_a_plugin_that_raises_fails_only_its_own_request_of_a_batch(swarms, target, drafter, role):
    def divide():
        return 1 / 0

    drafts, options = faulty_request(role, divide, drafter)
    async with Client(swarms[2].addresses, str(target), drafts, retries=2) as client:
        first, second = [each async for each in client.generate_many([PROMPT] * 2, concurrency=1, **options)]
    assert isinstance(first, PluginFailed)
    assert frames_of(first)[-1] == "divide"
    target.sampled(PROMPT, 24, SAMPLING).assert_same(second.token_ids)
    assert second.stats.reroutes == 0
    await eventually(lambda: swarms[2].sessions == 0)


@pytest.mark.parametrize("role", ["drafter", "rule", "signal"])
async def test_a_plugin_that_blocks_fails_its_own_request_while_another_goes_on(swarms, target, drafter, role, monkeypatch):
    entered, released = threading.Event(), threading.Event()

    def block():
        entered.set()
        released.wait()

    drafts, options = faulty_request(role, block, drafter)
    async with Client(swarms[2].addresses, str(target), drafts) as client:
        with monkeypatch.context() as short:
            short.setattr("dsd_client.swarm.session.opening.PluginRunner", lambda _: PluginRunner(3.0))
            stalled = asyncio.create_task(client.generate(PROMPT, **options))
            await eventually(entered.is_set)
        other = await client.generate(PROMPT, **options)
        with pytest.raises(PluginFailed, match="has not returned within 3 seconds") as failed:
            await stalled
        later = await client.generate(PROMPT, **options)
    released.set()
    assert "block" in frames_of(failed.value)
    assert other.token_ids == later.token_ids
    assert other.stats.reroutes == later.stats.reroutes == 0
    await eventually(lambda: swarms[2].sessions == 0)
