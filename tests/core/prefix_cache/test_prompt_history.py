"""Which prompts count as reuse of a caller's earlier ones."""

from collections import Counter

import numpy as np

from dsd_core.prefix_cache import history
from dsd_core.prefix_cache.eviction import Reuse
from dsd_core.prefix_cache.history import MAX_ALIKE, PromptHistory


def text(*parts):
    """Join runs of one token, each given as that token and its count."""
    return np.concatenate([np.full(count, token) for token, count in parts])


def reuses(*prompts):
    prompts_so_far = PromptHistory()
    return [prompts_so_far.record("mia", prompt, float(at), 600.0) for at, prompt in enumerate(prompts)]


def test_a_next_turn_continues_even_if_the_template_drops_the_end_of_the_prompt():
    assert reuses(text((1, 50), (2, 3)), text((1, 50), (3, 40))) == [Reuse.NONE, Reuse.CONTINUED]


def test_several_samples_of_a_prompt_are_no_conversation_but_a_regenerated_turn_stays_one():
    first, second = text((1, 50)), text((1, 50), (2, 40))
    assert reuses(first, first, first, second, second) == [Reuse.NONE, *[Reuse.REPEATED] * 2, *[Reuse.CONTINUED] * 2]


def test_a_second_question_repeats_a_document_but_a_second_document_does_not_repeat_the_question():
    assert reuses(text((1, 500), (2, 30)), text((1, 500), (3, 30)))[1] is Reuse.REPEATED
    assert reuses(text((1, 100), (2, 500)), text((1, 100), (3, 500)))[1] is Reuse.NONE


def test_few_rows_of_a_batch_count_as_reuse_although_they_share_their_instruction_and_some_words():
    random = np.random.default_rng(0)
    rows = [np.concatenate([text((1, 150)), random.integers(2, 6, 3), random.integers(10, 999, size)]) for size in [9, 30] * 50]
    assert Counter(reuses(*rows)) == {Reuse.REPEATED: MAX_ALIKE - 1, Reuse.NONE: len(rows) - MAX_ALIKE + 1}


def test_another_callers_prompts_are_never_compared():
    prompts = PromptHistory()
    prompts.record("mia", text((1, 500)), 0.0, 600.0, known=Reuse.CONTINUED)
    assert prompts.similar("tom", text((1, 600)), 4) == []
    assert prompts.recorded_reuse("tom", text((1, 600))) is Reuse.NONE
    assert prompts.record("tom", text((1, 600)), 1.0, 600.0) is Reuse.NONE


def test_prompts_expire():
    prompts = PromptHistory()
    prompts.record("mia", text((1, 50)), 0.0, 600.0)
    prompts.record("mia", text((2, 50)), 100.0, 600.0)
    prompts.expire(600.0)
    assert [prompts.has("mia", text((token, 50))) for token in (1, 2)] == [False, True]


def test_it_is_bounded_in_prompts_and_tokens_and_a_scan_leaves_a_conversation(monkeypatch):
    monkeypatch.setattr(history, "MAX_PROMPTS", 10)
    monkeypatch.setattr(history, "MAX_TOKENS", 1000)
    for row_tokens, kept in (20, 10), (300, 4):
        prompts = PromptHistory()
        for turn in (1, 2):
            prompts.record("mia", text((1, 40 * turn)), 0.0, 600.0)
        for row in range(2, 50):
            prompts.record("mia", text((row, row_tokens)), float(row), 600.0)
        assert (len(prompts), prompts.has("mia", text((1, 80)))) == (kept, True)
