"""The draft model proposes for a tree what it would propose for each context alone."""

from collections.abc import Sequence

import numpy as np
import pytest
import torch

from dsd_core.errors import OutOfCapacity
from dsd_core.speculation.drafting.contexts import Candidates, Contexts
from dsd_core.speculation.drafting.guessers import MultiStep
from dsd_core.speculation.drafting.window import FIRST_TOKENS
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.model.drafter import KV_GROWTH_TOKENS, ModelDrafter
from dsd_engine.model.drafter_memory import ROUNDING_TOKENS, DrafterMemory
from dsd_engine.pytorch.span import Span, SpanInput
from tests.conftest import LAYERS, TinyModel
from tests.core.speculation.sampling.reference import scores

GREEDY = SamplingParams(seed=0)
SAMPLED = SamplingParams(temperature=0.9, top_p=0.95, repetition_penalty=1.3, seed=3)
TRUNK = (5, 6, 7, 8, 9, 5, 6)
TAILS = ((), (3,), (4,), (3, 4), (3, 9, 1), (4, 4), (250, 2), (3, 9))


@pytest.fixture(scope="module")
def span(drafter: TinyModel) -> Span:
    return Span.load(drafter.source, range(LAYERS), device="cpu")


def drafting(span: Span, sampling: SamplingParams = GREEDY, capacity: int = 60) -> ModelDrafter:
    return ModelDrafter(span, ChoiceRule(sampling), capacity)


def guess(model: ModelDrafter, trunk: Sequence[int], *tails: Sequence[int], count: int = 4) -> tuple[Candidates, ...]:
    return model.guess(Contexts(tuple(trunk), tuple(map(tuple, tails))), count)  # type: ignore[arg-type]


def best_of(drafter: TinyModel, tokens: Sequence[int], sampling: SamplingParams, count: int) -> list[int]:
    """The best tokens after `tokens` by the whole model's perturbed scores."""
    with torch.no_grad():
        logits = drafter.model(torch.tensor([list(tokens)])).logits[0, -1].numpy()
    perturbed = scores(logits, np.array(tokens), sampling, position=len(tokens))
    return [int(token) for token in perturbed.tokens[perturbed.best(count)]]


@pytest.mark.faults("core")
def test_drafts_match_greedy_transformers_across_changing_contexts(span: Span, drafter: TinyModel) -> None:
    """The KV cache of an abandoned context must not be reused for another."""
    model = drafting(span, capacity=40)
    proposer = MultiStep(model)
    contexts = [[5, 6, 7], [5, 6, 7, 8, 9], [5, 6], [5, 9, 7, 8], [30] * 36, [5, 6, 7], [5, 6, 7]]
    for context in contexts:
        ((proposed,),) = proposer.propose(Contexts(context, ((),)), steps=5, candidates=1)  # type: ignore[arg-type]
        tokens = [drafted.token for drafted in proposed]
        drafter.greedy(context, len(tokens)).assert_same(tokens)
        assert len(tokens) == min(5, 41 - len(context))
    assert proposer.propose(Contexts([3] * 41, ((),)), steps=4, candidates=1) == ((),)  # type: ignore[arg-type, list-item]
    proposer.close()


@pytest.mark.parametrize("sampling", [GREEDY, SAMPLED], ids=["greedy", "sampled"])
def test_batched_contexts_give_the_candidates_of_separate_ones(
    span: Span, drafter: TinyModel, sampling: SamplingParams
) -> None:
    together = guess(drafting(span, sampling), TRUNK, *TAILS)
    for tail, candidates in zip(TAILS, together, strict=True):
        assert [candidate.token for candidate in candidates] == best_of(drafter, TRUNK + tail, sampling, 4)
        ((*alone,),) = guess(drafting(span, sampling), TRUNK, tail)
        assert [(one.token, pytest.approx(one.confidence, abs=1e-4)) for one in alone] == [
            (one.token, one.confidence) for one in candidates
        ]


@pytest.mark.faults("core")
def test_candidates_match_the_reference_as_the_trunk_grows_and_rewinds(span: Span, drafter: TinyModel) -> None:
    model = drafting(span, SAMPLED, capacity=24)
    chance = np.random.default_rng(2)
    trunk = list(TRUNK)
    for _ in range(40):
        tails = [chance.integers(1, 5, size=chance.integers(0, 3)).tolist() for _ in range(3)]
        for tail, candidates in zip(tails, guess(model, trunk, *tails), strict=True):
            assert [one.token for one in candidates] == best_of(drafter, trunk + tail, SAMPLED, 4)
        trunk += tails[0][: chance.integers(0, 3)] + chance.integers(1, 5, size=chance.integers(0, 2)).tolist()
        del trunk[int(chance.integers(1, len(trunk) + 6)) :], trunk[12:]


def test_confidences_are_positive_sorted_and_sum_to_at_most_one(span: Span) -> None:
    (candidates,) = guess(drafting(span), TRUNK, (), count=8)
    confidences = [candidate.confidence for candidate in candidates]
    assert confidences == sorted(confidences, reverse=True)
    assert min(confidences) > 0
    assert sum(confidences) <= 1 + 1e-6


def test_only_uncached_tokens_are_computed(span: Span, monkeypatch: pytest.MonkeyPatch) -> None:
    model, computed = drafting(span), []
    forward = span.forward

    def counted(batch: Sequence[SpanInput]) -> torch.Tensor:
        computed.append([len(rows.slots) for rows in batch])
        return forward(batch)

    monkeypatch.setattr(span, "forward", counted)
    guess(model, TRUNK, ())
    guess(model, TRUNK, (3,), (4,), (5,))
    guess(model, TRUNK, (3, 1), (4, 1), (3,))
    guess(model, (*TRUNK, 3), ())
    guess(model, (*TRUNK, 3, 1, 2), (), (7,))
    assert computed == [[len(TRUNK)], [3], [2], [2]]


def test_closing_the_drafter_closes_its_kv_cache(span: Span) -> None:
    model = drafting(span)
    guess(model, TRUNK, ())
    kv_cache = model._kv_cache
    model.close()
    assert kv_cache.closed


def test_the_kv_cache_grows_on_demand_without_changing_the_drafts(span: Span, monkeypatch: pytest.MonkeyPatch) -> None:
    roomy, growing = (drafting(span, capacity=32_000) for _ in range(2))
    guess(roomy, TRUNK, ())
    assert roomy._kv_cache.capacity == len(TRUNK) + KV_GROWTH_TOKENS
    for name in ("KV_GROWTH_TOKENS", "DRAFT_TOKENS"):
        monkeypatch.setattr(f"dsd_engine.model.drafter.{name}", 12)
    for times in (1, 2, 9):
        grown, whole = ([[one.token for one in best] for best in guess(m, TRUNK * times, *TAILS)] for m in (growing, roomy))
        assert grown == whole
        assert all(grown)
    assert growing._kv_cache.capacity < 100


@pytest.fixture
def computed(span: Span, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The rows of each pass. All sizes are a thirty-second of the real ones."""
    sizes = {
        "dsd_engine.model.drafter.KV_GROWTH_TOKENS": 16,
        "dsd_engine.model.drafter.DRAFT_TOKENS": 8,
        "dsd_engine.model.drafter_memory.MIN_SHARE_TOKENS": 32,
        "dsd_core.speculation.drafting.window.MIN_TAIL_TOKENS": 32,
    }
    for name, size in sizes.items():
        monkeypatch.setattr(name, size)
    rows, forward = [], span.forward
    monkeypatch.setattr(span, "forward", lambda batch: (rows.append(len(batch[0].slots)), forward(batch))[1])
    return rows


def memory_of(span: Span, tokens: int) -> DrafterMemory:
    return DrafterMemory(span, span.kv_bytes(tokens + ROUNDING_TOKENS))


def text_of(length: int, seed: int = 0) -> list[int]:
    return np.random.default_rng(seed).integers(1, 200, length).tolist()


@pytest.mark.parametrize("limit", [1000, 256], ids=["whole", "window"])
def test_each_turn_of_a_tool_loop_costs_only_its_new_tokens(span: Span, computed: list[int], limit: int) -> None:
    memory, text = memory_of(span, limit), text_of(625)
    for length in range(58, 626, 63):
        computed.clear()
        model = ModelDrafter(span, ChoiceRule(GREEDY), 700, memory=memory, caller="agent")
        assert all(guess(model, text[:length], ()))
        assert model.nbytes <= span.kv_bytes(limit)
        model.close()
        assert sum(computed) <= 63 + FIRST_TOKENS


def test_only_the_same_caller_continues_a_prefix(span: Span, drafter: TinyModel, computed: list[int]) -> None:
    memory, text = memory_of(span, 1000), text_of(50)
    for caller, trunk, rows in (("a", text[:40], 40), ("b", text, 50), (None, text, 50), ("a", [*text[:30], 7, 8], 2)):
        model = ModelDrafter(span, ChoiceRule(SAMPLED), 100, memory=memory, caller=caller)
        assert [one.token for one in guess(model, trunk, ())[0]] == best_of(drafter, trunk, SAMPLED, 4)
        assert computed[-1] == rows
        model.close()


def test_a_window_drafts_with_the_noise_and_the_penalties_of_the_whole_context(
    span: Span, drafter: TinyModel, computed: list[int]
) -> None:
    model, text = ModelDrafter(span, ChoiceRule(SAMPLED), 400, memory=memory_of(span, 64)), text_of(150)
    for length in (100, 101, 130, 150, 90, 20):
        (candidates,) = guess(model, text[:length], ())
        with torch.no_grad():
            logits = drafter.model(torch.tensor([list(model._window.visible)])).logits[0, -1].numpy()
        perturbed = scores(logits, np.array(text[:length]), SAMPLED, position=length)
        assert [one.token for one in candidates] == perturbed.tokens[perturbed.best(len(candidates))].tolist()
        assert list(model._window.visible[-20:]) == text[length - 20 : length]


def test_sessions_share_the_limit_and_the_one_too_many_is_refused(span: Span, computed: list[int]) -> None:
    memory, models = memory_of(span, 128), []
    for number in range(4):
        models.append(ModelDrafter(span, ChoiceRule(GREEDY), 400, memory=memory))
        for seed, model in list(enumerate(models))[::-1] * 3:  # An evicted session takes its share at its next step.
            assert all(guess(model, text_of(200 + number, seed), ()))
            assert sum(each.nbytes for each in models) <= span.kv_bytes(128)
    with pytest.raises(OutOfCapacity, match="other requests"):
        guess(ModelDrafter(span, ChoiceRule(GREEDY), 400, memory=memory), text_of(200), ())


def test_a_kv_cache_that_cannot_grow_gets_a_window(span: Span, computed: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OutOfCapacity("a game has taken the memory")

    model, text = drafting(span, capacity=400), text_of(200)
    guess(model, text[:50], ())
    nbytes = model.nbytes
    monkeypatch.setattr(span, "grow", full)
    assert all(guess(model, text, ()))
    assert model.nbytes <= nbytes
