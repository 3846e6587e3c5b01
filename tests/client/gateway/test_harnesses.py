"""The needs of evaluation harnesses: prompt log-probabilities, in the SDK and over HTTP, and batches."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import httpx
import pytest
import torch

from dsd_client.gateway.config import AdmissionConfig
from dsd_client.gateway.engine import preprocessor
from dsd_client.gateway.models import score_cache
from dsd_client.gateway.models.score_cache import ScoreCache
from dsd_client.gateway.openai.log_probabilities import LogProbabilities, prompt_offsets
from dsd_client.processing.results import PromptToken
from dsd_core.errors import OutOfCapacity, PromptTooLong, UsageError
from dsd_core.speculation.frames import Candidate
from tests.client.gateway.conftest import served
from tests.client.swarm.session.test_long_prompts import PROMPT, caching, slow_down  # noqa: F401  # a fixture
from tests.conftest import END, POSITIONS
from tests.swarm_client import swarm_client


def expected(target, prompt):
    """Return transformers' log-probability of each token after the first."""
    with torch.no_grad():
        log_probs = target.model(torch.tensor([prompt])).logits[0, :-1].log_softmax(-1)
    return pytest.approx([float(row[token]) for row, token in zip(log_probs, prompt[1:], strict=True)], abs=1e-3)


def log_probs(scores):
    return [token.log_prob for token in scores.tokens[1:]]


# -- the SDK -----------------------------------------------------------------------------------------------------------


async def test_prompt_log_probabilities_match_transformers(client, target, two_stages):
    scores = await client.score(PROMPT, logprobs=3)
    assert scores.tokens[0] == PromptToken(PROMPT[0])
    assert log_probs(scores) == expected(target, PROMPT)
    assert all(len(token.top) == 3 and token.top[0].log_prob >= token.log_prob for token in scores.tokens[1:])
    assert (await client.score(PROMPT, start=150)).log_likelihood == pytest.approx(sum(log_probs(scores)[149:]), abs=1e-2)
    assert (await client.score([5])).tokens == (PromptToken(5),)
    with pytest.raises(UsageError, match="start is 0"):
        await client.score(PROMPT, start=0)
    with pytest.raises(PromptTooLong):
        await client.score([5] * (POSITIONS + 1))
    await two_stages.is_free()


# -- echo --------------------------------------------------------------------------------------------------------------


async def test_echo_has_the_prompts_log_probabilities_and_then_the_completions(openai, model, target):
    greedy = PROMPT[:9] + target.greedy(PROMPT[:9], 3).token_ids
    fields = {"model": model, "prompt": [greedy, PROMPT[:20]], "echo": True, "logprobs": 1, "temperature": 0, "n": 2}
    # The end token is forced, because a harness cuts off the last entry whatever it is.
    response = await openai.completions.create(**fields, max_tokens=1, logit_bias={"0": 100})
    for choice, prompt in zip(response.choices, [greedy, greedy, PROMPT[:20], PROMPT[:20]], strict=True):
        scored = choice.logprobs
        assert (scored.token_logprobs[0], scored.top_logprobs[0], scored.tokens[-1]) == (None, None, END)
        assert scored.token_logprobs[1:-1] == expected(target, prompt)
    scored = response.choices[0].logprobs
    assert scored.token_logprobs[9:-1] == [max(top.values()) for top in scored.top_logprobs[9:-1]]
    assert (response.usage.prompt_tokens, response.usage.completion_tokens) == (32, 4)


@pytest.mark.parametrize("max_tokens", [0, 3])
async def test_streamed_echo_matches_non_streamed_and_offsets_point_into_the_text(openai, model, max_tokens):
    text = f"the quick{END} fox"
    fields = {"model": model, "prompt": text, "echo": True, "logprobs": 0, "max_tokens": max_tokens}
    [whole] = (await openai.completions.create(**fields)).choices
    chunks = [chunk.choices[0] async for chunk in await openai.completions.create(**fields, stream=True)]
    assert "".join(chunk.text for chunk in chunks) == whole.text
    assert chunks[-1].finish_reason == whole.finish_reason == "length"
    for name in ("tokens", "text_offset"):
        assert [one for chunk in chunks for one in getattr(chunk.logprobs, name, ())] == getattr(whole.logprobs, name)
    tokens = whole.logprobs.tokens[: len(whole.logprobs.tokens) - max_tokens]
    assert "".join(tokens) == text
    assert whole.logprobs.text_offset[: len(tokens)] == [len("".join(tokens[:count])) for count in range(len(tokens))]


async def test_max_tokens_0_generates_nothing_and_may_fill_the_context(openai, model):
    empty = await openai.completions.create(model=model, prompt="the", max_tokens=0, echo=True)
    assert (empty.choices[0].text, empty.usage.prompt_tokens, empty.usage.completion_tokens) == ("the", 1, 0)
    full = await openai.completions.create(model=model, prompt=[5] * POSITIONS, max_tokens=0, echo=True, logprobs=0)
    assert len(full.choices[0].logprobs.token_logprobs) == full.usage.total_tokens == POSITIONS


def test_top_logprobs_keep_the_likelier_of_two_tokens_with_the_same_text():
    tokenizer = SimpleNamespace(decode=lambda *_, **__: "\ufffd")
    token = PromptToken(1, -1.0, (Candidate(1, -1.0, 0.0), Candidate(2, -2.0, 0.0)))
    assert LogProbabilities(tokenizer, 2).columns([token], [0])["top_logprobs"] == [{"\ufffd": -1.0}]


def test_an_added_bos_does_not_shift_text_offsets(tokenizer):
    assert prompt_offsets(tokenizer, [0, *tokenizer.encode("the7")], "the7") == [0, 0, 3]


# -- the score cache ---------------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
async def test_a_prefix_shared_by_a_batch_is_scored_once(caching, target):  # noqa: F811
    prompts = [[*PROMPT[:100], choice, 5] for choice in range(300, 304)]
    passes = slow_down(caching.nodes[1], 0.0)
    async with (
        swarm_client(caching.addresses, str(target), "none") as client,
        served(client) as gateway,
        gateway.openai() as openai,
    ):
        response = await openai.completions.create(model=gateway.model, prompt=prompts, echo=True, logprobs=1, max_tokens=1)
    for choice, prompt in zip(response.choices, prompts, strict=True):
        assert choice.logprobs.token_logprobs[1:-1] == expected(target, prompt)
    assert sum(passes) < 120
    assert response.usage.prompt_tokens_details.cached_tokens == 3 * 99


async def test_scores_are_cached_per_caller_within_limits(client, monkeypatch):
    starts, now, score = [], 0.0, client.score

    async def recording(prompt, start, **options):
        starts.append(start)
        return await score(prompt, start=start, **options)

    monkeypatch.setattr(score_cache, "MAX_PROMPTS", 2)
    cache = ScoreCache(SimpleNamespace(score=recording, caches_prefixes=True), lambda: now)
    with pytest.raises(UsageError):
        await cache.score([5, 6, 7, 10**6], logprobs=0, caller="mia")
    results = [await cache.score([5, 6, 7], logprobs=0, caller=caller) for caller in ("mia", "mia", "tom", "ann", "mia")]
    now = score_cache.TTL_SECONDS
    await cache.score([5, 6, 7], logprobs=0, caller="mia")
    assert starts == [1, 1, 3, 1, 1, 1, 1]
    assert results[0].tokens == results[1].tokens


# -- batches -----------------------------------------------------------------------------------------------------------


@pytest.mark.faults("sessions")
async def test_a_batch_larger_than_the_admission_queue_completes(client, target):
    prompts = [[token] for token in range(1, 19)]
    async with served(client, admission=AdmissionConfig(running=3, waiting=0)) as gateway, gateway.openai() as openai:
        response = await openai.completions.create(model=gateway.model, prompt=prompts, max_tokens=1, logprobs=0)
    with torch.no_grad():
        greedy = target.model(torch.tensor(prompts)).logits[:, 0].log_softmax(-1).max(-1).values.tolist()
    assert [choice.logprobs.token_logprobs[0] for choice in response.choices] == pytest.approx(greedy, abs=1e-3)


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(("sessions", "status"), [(2, 200), (0, 429)])
async def test_a_batch_waits_while_its_own_completions_fill_the_stages(client, monkeypatch, sessions, status):
    open_request, running = client.open_request, []

    @asynccontextmanager
    async def limited(prompt, **options):
        if len(running) == sessions:
            raise OutOfCapacity("the node is full", retry_after=60.0)
        running.append(prompt)
        async with open_request(prompt, **options) as opened:
            yield opened
        running.remove(prompt)

    monkeypatch.setattr(client, "open_request", limited)
    async with served(client) as gateway, httpx.AsyncClient(base_url=gateway.url, timeout=60) as http:
        response = await http.post("/v1/completions", json={"prompt": [[5] * 16, [6]], "n": 3, "max_tokens": 1})
    assert response.status_code == status
    assert status == 429 or [choice["index"] for choice in response.json()["choices"]] == list(range(6))


async def test_an_oversized_batch_is_refused_with_the_limit(served_gateway, monkeypatch):
    monkeypatch.setattr(preprocessor, "MAX_BATCH_SCORED_TOKENS", 10)
    async with httpx.AsyncClient(base_url=served_gateway.url) as http:
        for fields, param, limit in [
            ({"prompt": [[5]] * 1025}, "prompt", "1024"),
            ({"prompt": ["a"] * 513, "n": 2}, "n", "1024"),
            ({"prompt": [[5] * 6] * 2, "echo": True, "logprobs": 0}, "prompt", "limit is 10"),
        ]:
            error = (await http.post("/v1/completions", json=fields)).json()["error"]
            assert (error["type"], error["param"]) == ("invalid_request_error", param)
            assert limit in error["message"]
