"""A drafter's cached prefixes and windows on each kind of llama.cpp's KV caches."""

from contextlib import closing

import numpy as np
import pytest

from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.drafting.window import FIRST_TOKENS
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.model.drafter_memory import ROUNDING_TOKENS, DrafterMemory
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.engine.llama_cpp.tiny_models import VOCABULARY, load, write_model

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")

GREEDY = ChoiceRule(SamplingParams(seed=0))
TURN, ANSWER = 100, 12
SLOW = pytest.mark.faults("gguf")


@pytest.fixture(scope="module", params=["plain", pytest.param("sliding", marks=SLOW), pytest.param("hybrid", marks=SLOW)])
def span(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    if request.param == "hybrid":
        with tiny_hybrid("qwen35-wide", folder) as model:
            yield model.whole
    else:
        family = ("llama",) if request.param == "plain" else ("gemma3", [True, False, True, True])
        with closing(load(write_model(folder / "drafter.gguf", *family, window=64))[0]) as loaded:
            yield loaded


def candidates_after(model, text, *tails):
    return [each.token for each in model.guess(Contexts(tuple(text), tails or ((),)), 3)[0]]


@pytest.mark.parametrize("limit", [2000, 320], ids=["whole", "window"])
def test_two_callers_in_turns_compute_their_new_tokens_and_draft_like_a_new_prefill(span, limit, monkeypatch):
    monkeypatch.setattr("dsd_core.speculation.drafting.window.MIN_TAIL_TOKENS", 32)
    rows, run = [], span.context.run
    monkeypatch.setattr(span.context, "run", lambda planned, frames: (rows.append(len(planned.rows)), run(planned, frames)))
    memory = DrafterMemory(span, span.kv_bytes(limit + ROUNDING_TOKENS))
    texts = {caller: np.random.default_rng(seed).integers(1, VOCABULARY, 400).tolist() for seed, caller in enumerate("ab")}
    for length in range(TURN, 401, TURN):
        for caller, text in texts.items():
            rows.clear()
            with closing(ModelDrafter(span, GREEDY, 500, memory=memory, caller=caller)) as model:
                for end in range(length - ANSWER, length + 1, 4):
                    candidates_after(model, text[:end], (1, 2), (3,))
                drafted, visible, computed = candidates_after(model, text[:length]), model._window.visible, sum(rows)
            assert computed < 1.4 * TURN
            with closing(ModelDrafter(span, GREEDY, 500)) as new:
                assert drafted[0] in candidates_after(new, visible)[:2]  # Rounding may swap a near tie.
    assert (len(visible) < 400) == (limit < 400)


@pytest.mark.parametrize(("span", "second"), [("hybrid", 250), ("sliding", 1020)], indirect=["span"])
@SLOW
def test_further_chats_resume_near_the_end_of_their_system_prompt(span, second, monkeypatch):
    """Each chat ends beyond the sliding window's reach. A drafter is told no boundaries, and learns one from the second."""
    rows, run = [], span.context.run
    monkeypatch.setattr(span.context, "run", lambda planned, frames: (rows.append(len(planned.rows)), run(planned, frames)))
    memory, random = DrafterMemory(span), np.random.default_rng(0)
    system = random.integers(4, VOCABULARY, 1000).tolist()
    for chat, most in enumerate((1020, second, 64 + 20), 1):
        text = [*system, *[chat] * 20]
        rows.clear()
        with closing(ModelDrafter(span, GREEDY, 6000, memory=memory, caller="")) as model:
            drafted = candidates_after(model, text)
            assert sum(rows) <= most
        with closing(ModelDrafter(span, GREEDY, 6000)) as new:
            assert drafted[0] in candidates_after(new, text)[:2]
        with closing(ModelDrafter(span, GREEDY, 6000, memory=memory, caller="")) as model:
            candidates_after(model, text + random.integers(4, VOCABULARY, 4400).tolist())


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("span", ["plain"], indirect=True)
def test_four_agents_that_drop_long_answers_keep_one_prefix_each(span, monkeypatch):
    for name in ("core.speculation.drafting.window.MIN_TAIL_TOKENS", "engine.model.drafter_memory.MIN_SHARE_TOKENS"):
        monkeypatch.setattr(f"dsd_{name}", 8)
    rows, forward = [], ModelDrafter._rows
    monkeypatch.setattr(ModelDrafter, "_rows", lambda *given: (rows.append(len(given[1].nodes)), forward(*given))[1])
    memory, system = DrafterMemory(span), [7] * 40
    texts = [system + np.random.default_rng(seed).integers(2, VOCABULARY, 400).tolist() for seed in range(4)]
    for length in range(TURN, 401, TURN):  # The window moves in the third turn.
        models = [ModelDrafter(span, GREEDY, 500, positions=250, memory=memory, caller="") for _ in texts]
        for model, text in zip(models, texts, strict=True):
            rows.clear()
            candidates_after(model, text[:length])
            assert sum(rows) <= TURN + FIRST_TOKENS
            candidates_after(model, text[:length] + [1] * ANSWER)
        for model in models:
            model.close()
        assert len(memory._prefixes) == len(texts)
