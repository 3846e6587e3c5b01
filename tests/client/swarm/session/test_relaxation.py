"""Adaptive acceptance, from its options to its statistics."""

import asyncio
import math
import re
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio
import torch

from dsd_client import Origin, Result, SamplingParams
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.drafters.draft_cache import DraftCacheSource
from dsd_client.swarm.session import lane_link as lane_link_module
from dsd_client.swarm.session import relaxation as relaxation_module
from dsd_client.swarm.session import token_classes
from dsd_client.swarm.session.output_stream import AnswerStream
from dsd_client.swarm.session.relaxation import LOCAL_HOP_SECONDS, network_seconds
from dsd_core.errors import UsageError
from dsd_core.local_state.fetched_drafter import FETCHED
from dsd_core.speculation.acceptance.acceptance import LATE_WINDOW
from dsd_core.speculation.drafting.belief import Sharpness
from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.drafting.text_index import IndexCache
from dsd_core.speculation.events import FinishReason
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.schedules import guard
from dsd_core.wire.codec import rule_to_wire
from dsd_engine.drafters.local import DraftModelSource
from tests.client.swarm.peers.test_routes import PEERS, record, stage
from tests.conftest import LAYERS, InProcessNode, InProcessSwarm, TinyModel
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.usefixtures("random_text_is_prose")

NEW = 48
LAX = {"acceptance": "adaptive", "tolerance": 20.0, "latency_factor": 1.0, "candidates": 1}
DRAFTING = {**LAX, "speculation": "blocking", "lookahead": 4}
"""Streaming may find, on a busy machine, that drafting does not pay, and then there is nothing to forgive."""
LONG = [5, 6, 7, 40, 41]
"""A prompt with a long answer."""
WARM = 0.9
"""A temperature at which the two models of the tests differ often enough."""


@pytest_asyncio.fixture(loop_scope="session")
async def client(
    swarms: dict[int, InProcessSwarm], target: TinyModel, drafter: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[SwarmClient]:
    """A new one: what another has learnt of these small stages is that drafting does not pay, and then there is nothing to
    forgive. Nor does it find that out before an answer is over."""
    monkeypatch.setattr(guard, "MAX_DEFICIT", 1e9)
    async with swarm_client(swarms[2].addresses, str(target), str(drafter)) as client:
        yield client


async def ask(client: SwarmClient, prompt: list[int], temperature: float = 0.0, seed: int = 11, **options: Any) -> Result:
    sampling = SamplingParams(temperature=temperature, seed=seed)
    return await client.generate(prompt, max_new_tokens=NEW, sampling=sampling, **options)


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("speculation", ["blocking", "streaming"])
async def test_relaxed_tokens_and_their_drift_are_reported(client: SwarmClient, prompt: list[int], speculation: str) -> None:
    result = await ask(client, prompt, WARM, speculation=speculation, lookahead=4, **LAX)
    stats, relaxed = result.stats, [token for token in result.tokens if token.origin is Origin.RELAXED]
    assert stats.acceptance_mode == "adaptive"
    assert stats.relaxed == len(relaxed) > 0
    assert stats.new_tokens == stats.accepted + stats.recovered + stats.bonus == len(result.tokens)
    assert stats.drift_nats == pytest.approx(sum(token.drift for token in relaxed))
    assert stats.drift_max_nats == max(token.drift for token in relaxed) <= stats.tolerance
    assert all(token.drift > 0 for token in relaxed)
    assert all(token.drift == 0 for token in result.tokens if token.origin is not Origin.RELAXED)
    assert (stats.tolerance, stats.latency_factor, stats.drift_budget) == (20.0, 1.0, None)


@pytest.mark.faults("sessions")
async def test_a_sampled_answer_reports_its_kl_bound_and_a_greedy_one_says_that_it_has_none(client, prompt):
    half = DRAFTING | {"acceptance": "fixed", "tolerance": 2.0, "latency_factor": 0.5}
    sampled = await ask(client, prompt, WARM, logprobs=8, **half)
    probabilities = [math.exp(token.log_prob) for token in sampled.tokens]
    assert sampled.stats.kl_bound_nats == pytest.approx(sum(-math.log(p + (1 - p) / math.e) for p in probabilities))
    assert sampled.stats.acceptance_note == ""
    greedy = (await ask(client, prompt, **DRAFTING)).stats
    assert (greedy.acceptance_mode, greedy.kl_bound_nats) == ("adaptive", None)
    assert "greedy request has no bound" in greedy.acceptance_note
    assert (await ask(client, prompt)).stats.kl_bound_nats == 0


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("temperature", [0.0, 0.9])
@pytest.mark.parametrize("acceptance", ["adaptive", "late"])
@pytest.mark.parametrize("strict", [{"tolerance": 0.0}, {"latency_factor": 0.0}, {"drift_budget": 0.0}])
async def test_a_zero_tolerance_latency_factor_or_budget_gives_exact_output(
    client: SwarmClient, target: TinyModel, prompt: list[int], temperature: float, strict: dict[str, float], acceptance: str
) -> None:
    seed = 17
    exact = await ask(client, prompt, temperature, seed)
    adaptive = await ask(client, prompt, temperature, seed, **LAX | strict | {"acceptance": acceptance})
    # The greedy text has a margin of 0.003 nats, which llama.cpp's rounding decides differently in other batches.
    reference = target.sampled(prompt, NEW, SamplingParams(temperature=temperature, seed=seed))
    replace(reference, token_ids=list(exact.token_ids), near_tie=min(0.005, target.near_tie)).assert_same(adaptive.token_ids)
    assert adaptive.stats.relaxed == adaptive.stats.drift_nats == 0
    assert exact.stats.acceptance_note == ""


@pytest.mark.faults("sessions")
async def test_late_acceptance_relaxes_a_token_only_if_the_following_drafts_are_accepted(
    client: SwarmClient, prompt: list[int]
) -> None:
    result = await ask(client, prompt, WARM, speculation="blocking", lookahead=8, **LAX | {"acceptance": "late"})
    origins = [token.origin for token in result.tokens]
    rows = [origins[place + 1 : place + 1 + LATE_WINDOW] for place, origin in enumerate(origins) if origin is Origin.RELAXED]
    assert result.stats.acceptance_mode == "late"
    assert result.stats.relaxed == len(rows) > 0
    assert all(set(row) == {Origin.ACCEPTED} for row in rows)


@pytest.mark.faults("sessions")
async def test_fixed_acceptance_relaxes_tokens_and_is_reported_as_fixed(client: SwarmClient, prompt: list[int]) -> None:
    result = await ask(client, prompt, WARM, **LAX | {"acceptance": "fixed"})
    assert result.stats.acceptance_mode == "fixed"
    assert result.stats.relaxed > 0


@pytest.mark.faults("sessions")
async def test_the_mode_is_reported_as_exact_without_latency_or_drafts(client: SwarmClient, prompt: list[int]) -> None:
    local = await ask(client, prompt, **LAX | {"latency_factor": 0.0})
    assert (local.stats.acceptance_mode, local.stats.acceptance_note) == ("exact", "there is no latency to hide")
    plain = await ask(client, prompt, speculation="off", **LAX)
    assert plain.stats.acceptance_mode == "exact"
    assert "nothing is drafted" in plain.stats.acceptance_note


@pytest.mark.faults("sessions")
async def test_adaptive_acceptance_works_without_token_classes_and_notes_it(
    client: SwarmClient, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_classes, "key_tokens", lambda *_: None)
    result = await ask(client, prompt, WARM, **LAX)
    assert result.stats.acceptance_mode == "adaptive"
    assert "statistics alone" in result.stats.acceptance_note
    assert result.stats.relaxed > 0


@pytest.mark.faults("sessions")
async def test_nothing_is_relaxed_in_a_fence_that_the_prompt_opened(client, target, prompt):
    fenced = [*target.tokenizer.encode("```\n"), *prompt]
    assert (await ask(client, fenced, WARM, **DRAFTING)).stats.relaxed == 0
    assert (await ask(client, fenced, WARM, **DRAFTING | {"acceptance": "fixed"})).stats.relaxed > 0


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(("seconds", "mode"), [(0.003, "exact"), (0.05, "adaptive")])
async def test_lookup_drafts_are_relaxed_between_homes_but_not_on_wifi(swarms, target, prompt, monkeypatch, seconds, mode):
    monkeypatch.setattr(relaxation_module, "network_seconds", lambda _: seconds)
    async with swarm_client(swarms[2].addresses, str(target), FETCHED) as client:
        options = {"max_new_tokens": 24, **DRAFTING, "latency_factor": None}
        samplings = [SamplingParams(temperature=WARM, top_k=8, seed=seed) for seed in range(3)]
        stats = [(await client.generate(prompt, sampling=sampling, **options)).stats for sampling in samplings]
    assert {each.acceptance_mode for each in stats} == {mode}
    assert any(each.relaxed for each in stats) == (mode == "adaptive")


@pytest.mark.faults("sessions")
async def test_total_drift_stays_within_the_budget(client: SwarmClient, prompt: list[int]) -> None:
    free = await ask(client, prompt, WARM, **DRAFTING)
    bound = await ask(client, prompt, WARM, **DRAFTING, drift_budget=free.stats.drift_nats / 2)
    assert bound.stats.drift_nats <= free.stats.drift_nats / 2 == bound.stats.drift_budget
    assert free.stats.drift_nats > 0


@pytest.mark.faults("sessions")
async def test_logprobs_are_returned_only_on_request(client: SwarmClient, prompt: list[int]) -> None:
    assert all(token.top == () and token.log_prob is None for token in (await ask(client, prompt, **LAX)).tokens)
    asked = await ask(client, prompt, WARM, **DRAFTING, logprobs=2)
    assert all(len(token.top) == 2 for token in asked.tokens)
    assert any(token.origin is Origin.RELAXED and token.log_prob != token.top[0].log_prob for token in asked.tokens)


@pytest.mark.faults("sessions")
async def test_acceptance_is_exact_when_a_stage_sends_no_statistics(
    client: SwarmClient, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def forgetful(rule: ChoiceRule) -> Any:
        return rule_to_wire(replace(rule, top_count=0))

    monkeypatch.setattr(lane_link_module, "rule_to_wire", forgetful)
    result = await ask(client, prompt, **LAX)
    assert result.token_ids == (await ask(client, prompt)).token_ids
    assert result.stats.acceptance_mode == "exact"
    assert "sends no statistics" in result.stats.acceptance_note


@pytest.mark.faults("sessions")
async def test_only_an_answer_wholly_without_statistics_is_called_exact(client, prompt, monkeypatch):
    """The conversation seems to fail over after its first tokens, from a stage that sent no statistics."""
    left, make_token = [0], AnswerStream._token

    def without_statistics(self, committed, text):
        left[0] -= 1
        return make_token(
            self, committed if left[0] < 0 else replace(committed, verdict=replace(committed.verdict, top=())), text
        )

    monkeypatch.setattr(AnswerStream, "_token", without_statistics)
    told = []
    async with client.conversation(positions=64, sampling=SamplingParams(), **DRAFTING) as answers:
        for left[0] in (4, 1, 0):
            async for _ in answers.ask(LONG, max_new_tokens=4):
                pass
            stats = answers.result.stats
            told.append((stats.acceptance_mode, "no statistics" in stats.acceptance_note, stats.kl_bound_nats is None))
    assert told == [("exact", True, False), ("adaptive", True, True), ("adaptive", False, True)]


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("narrow", [{"top_k": 1}, {"top_p": 0.001}, {"min_p": 1.0}])
async def test_filters_exclude_their_tokens_from_a_greedy_answer_too(client, prompt, narrow):
    async def relaxed(sampling):
        result = await client.generate(prompt, max_new_tokens=NEW, sampling=sampling, **DRAFTING | {"acceptance": "fixed"})
        return result.stats.relaxed

    assert await relaxed(SamplingParams(**narrow)) == 0 < await relaxed(SamplingParams())


async def test_timing_a_drafter_does_not_change_its_sharpness_estimate(client: SwarmClient, prompt: list[int]) -> None:
    assert isinstance(client._drafter, DraftCacheSource)
    source = client._drafter.beside
    assert isinstance(source, DraftModelSource)
    drafter = await source.open(ChoiceRule(SamplingParams()), 64)
    await relaxation_module._draft_seconds(drafter)
    await drafter.propose(Contexts.after(*map(TokenId, prompt)), steps=1, candidates=1)
    await drafter.close()
    assert source._sharpness.value == Sharpness().value


async def test_measurements_are_reused_and_do_not_hide_the_drafters_cached_prompt(client, prompt, monkeypatch):
    swarm, take, looked_up = client._shared.swarm, IndexCache.take, []
    monkeypatch.setattr(swarm, "remeasure", AsyncMock(wraps=swarm.remeasure))
    monkeypatch.setattr(relaxation_module, "network_seconds", lambda _: 60.0)

    def spy(cache, text, *rest):
        looked_up.extend([len(text)] if cache._caller == "ann" else [])
        return take(cache, text, *rest)

    monkeypatch.setattr(IndexCache, "take", spy)
    for _ in range(2):
        await client.generate(prompt, max_new_tokens=4, caller="ann", **DRAFTING | {"latency_factor": None})
    assert swarm.remeasure.await_count == 1
    assert min(looked_up) >= len(prompt)


@pytest.mark.faults("sessions")
async def test_the_latency_factor_follows_the_network_time(
    client: SwarmClient, prompt: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def adaptive() -> Any:
        return ask(client, prompt, WARM, **DRAFTING | {"latency_factor": None})

    monkeypatch.setattr(relaxation_module, "network_seconds", lambda _: 0.0)
    assert (await adaptive()).stats.latency_factor == 0
    monkeypatch.setattr(relaxation_module, "network_seconds", lambda _: 60.0)
    far = await adaptive()
    assert far.stats.latency_factor == 1
    assert far.stats.relaxed > 0


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize(
    "options",
    [
        {"acceptance": "lax"},
        *({"tolerance": nats} for nats in (-1.0, 1e9, math.inf, math.nan)),
        *({"drift_budget": nats} for nats in (-0.1, math.inf, math.nan)),
        *({"latency_factor": factor} for factor in (-0.1, 2.0, math.nan)),
    ],
)
async def test_invalid_acceptance_options_are_refused(client: SwarmClient, prompt: list[int], options: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        await ask(client, prompt, **{"acceptance": "adaptive"} | options)


# -- the latency that there is to hide ---------------------------------------------------------------------------------


def test_local_hops_count_as_zero_network_time() -> None:
    chain = [stage(range(place, place + 1), None, round_trip=1.9 * LOCAL_HOP_SECONDS) for place in range(LAYERS)]
    assert network_seconds(chain) == 0


def test_an_unmeasured_link_counts_as_longer_than_a_local_one_and_shorter_than_the_route_through_the_client() -> None:
    def seconds(**stated: float) -> float:
        first = stage(range(2), record(PEERS["a"], **stated), round_trip=0.1)
        return network_seconds([first, stage(range(2, LAYERS), record(PEERS["b"]), round_trip=0.3)])

    assert seconds(b=0.001) < seconds() < seconds(b=0.4)


@pytest.mark.parametrize(("stated", "taken"), [(0.06, 0.06), (9.0, 0.2)])
def test_an_advertised_round_trip_is_capped_by_the_route_through_the_client(stated: float, taken: float) -> None:
    first = stage(range(2), record(PEERS["a"], b=stated), round_trip=0.1)
    last = stage(range(2, LAYERS), record(PEERS["b"]), round_trip=0.1)
    assert network_seconds([first, last]) == pytest.approx(0.05 + taken / 2 + 0.05 - 3 * LOCAL_HOP_SECONDS)


# -- stages that die, and stages that lie ------------------------------------------------------------------------------


@pytest_asyncio.fixture(loop_scope="session")
async def two_chains(
    target: TinyModel, drafter: TinyModel, new_swarm: InProcessSwarm, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[SwarmClient]:
    """Yield a client that, like `client`, keeps drafting on a busy machine, where that does not pay."""
    monkeypatch.setattr(guard, "MAX_DEFICIT", 1e9)
    for _ in range(2):
        await new_swarm.start(target, range(2))
        await new_swarm.start(target, range(2, LAYERS))
    async with swarm_client(new_swarm.addresses, str(target), str(drafter), timeout=10) as client:
        yield client


def node_at(swarm: InProcessSwarm, address: str) -> InProcessNode:
    return next(node for node in swarm.nodes if node.address == address)


def assert_follows_from_itself(result: Result, target: TinyModel) -> None:
    """Each token is the target's after those before it, or a relaxed one that gives away what it says."""
    ids = [token.id for token in result.tokens]
    with torch.no_grad():
        log_probs = target.model(torch.tensor([LONG + ids])).logits[0, len(LONG) - 1 : -1].log_softmax(-1)
    for token, row in zip(result.tokens, log_probs, strict=True):
        assert (token.origin is Origin.RELAXED) == (token.drift > 0)
        assert float(row.max() - row[token.id]) == pytest.approx(token.drift, abs=max(1e-3, target.near_tie))


@pytest.mark.faults("sessions")
async def test_failover_continues_from_the_committed_relaxed_tokens(
    two_chains: SwarmClient, target: TinyModel, new_swarm: InProcessSwarm
) -> None:
    """The new pipeline is fed the committed tokens, which differ from the target's own output."""
    told: list[int] = []
    told_before: list[int] = []
    async with two_chains.conversation(positions=300, sampling=SamplingParams(temperature=0), **LAX) as answers:
        async for chunk in answers.ask(LONG, max_new_tokens=160):
            told += chunk.token_ids
            if not told_before and any(token.origin is Origin.RELAXED for token in chunk.tokens):
                told_before = list(told)
                await node_at(new_swarm, chunk.route[0]).kill()
        result = answers.result
    assert result.token_ids == told
    assert told[: len(told_before)] == told_before != target.greedy(LONG, len(told_before)).token_ids
    assert (result.stats.reroutes, len(told) > len(told_before)) == (1, True)
    assert len(told) == 160 or result.finish_reason is FinishReason.STOP, "a relaxed text may come to its end"
    assert_follows_from_itself(result, target)


def not_a_number(verdict: Verdict) -> Verdict:
    return replace(verdict, entropy=math.nan)


def likelier_than_certain(verdict: Verdict) -> Verdict:
    best, *others = verdict.top
    return replace(verdict, top=(Candidate(best.token, 0.5, best.score), *others))


def worst_first(verdict: Verdict) -> Verdict:
    return replace(verdict, top=(verdict.top[0], *reversed(verdict.top[1:])))


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("lie", [not_a_number, likelier_than_certain, worst_first])
async def test_a_stage_that_sends_invalid_statistics_gets_a_strike_and_is_replaced(
    two_chains: SwarmClient,
    target: TinyModel,
    new_swarm: InProcessSwarm,
    monkeypatch: pytest.MonkeyPatch,
    lie: Callable[[Verdict], Verdict],
) -> None:
    async with two_chains.conversation(positions=300, sampling=SamplingParams(temperature=0), **LAX) as answers:
        routes = []
        async for chunk in answers.ask(LONG, max_new_tokens=60):
            routes.append(chunk.route)
            if len(routes) == 3:
                lies_from_now_on(node_at(new_swarm, chunk.route[-1]), lie, monkeypatch)
        first = answers.result
        assert first.stats.reroutes == 1
        assert_follows_from_itself(first, target)
        assert two_chains._shared.auditor is not None
        strikes = {node.address: two_chains._shared.auditor.book.standing(node.peer).strikes for node in new_swarm.nodes}
        assert {address: count for address, count in strikes.items() if count} == {routes[0][-1]: 1}
        again = {chunk.route async for chunk in answers.ask([*LONG, *first.token_ids, 5], max_new_tokens=20)}
    assert all(set(route).isdisjoint({routes[0][-1]}) for route in {routes[-1], *again})


def lies_from_now_on(node: InProcessNode, lie: Callable[[Verdict], Verdict], monkeypatch: pytest.MonkeyPatch) -> None:
    compute = node.engine.compute

    async def lying(*given: Any, **named: Any) -> Any:
        computed = await compute(*given, **named)
        return computed and replace(computed, verdicts=tuple(map(lie, computed.verdicts)))  # None: a frame of dead nodes

    monkeypatch.setattr(node.engine, "compute", lying)


@pytest.mark.faults("sessions")
async def test_an_answer_says_what_relaxing_did(client: SwarmClient, prompt: list[int]) -> None:
    stats = (await ask(client, LONG, WARM, **DRAFTING)).stats
    assert re.fullmatch(rf"{stats.relaxed} tokens? relaxed, .* s saved", stats.relaxed_note)
    assert stats.relaxed_seconds_saved > 0
    local = (await ask(client, prompt, **LAX | {"latency_factor": 0.0})).stats
    assert (local.relaxed_note, local.relaxed_seconds_saved) == ("none relaxed: there is no latency to hide", 0)
    assert (await ask(client, prompt)).stats.relaxed_note == ""


@pytest.mark.faults("sessions")
async def test_a_slow_drafter_is_named_as_the_reason_despite_latency(
    client: SwarmClient, prompt: list[int], monkeypatch
) -> None:
    monkeypatch.setattr(relaxation_module, "network_seconds", lambda _: 0.2)
    monkeypatch.setattr(relaxation_module, "_step_seconds", lambda *_: asyncio.sleep(0, 0.12))
    note = (await ask(client, prompt, acceptance="adaptive")).stats.relaxed_note
    assert note == "none relaxed: the drafter is too slow: a draft takes 120 ms, and the network only 200 ms per round trip"
