"""The reason that a miss of the prefix cache is given."""

import numpy as np
import pytest

from dsd_core.prefix_cache.eviction import Reuse
from dsd_core.prefix_cache.history import SentPrompt
from dsd_core.prefix_cache.misses import Checkpointing, explain_miss

SYSTEM, TALK, OTHER = np.random.default_rng(0).integers(10, 50_000, (3, 1000))
EARLIER = np.concatenate([SYSTEM, TALK])


def reason(parts, cached_tokens, *, pipelines=("here",), **options):
    earlier = [SentPrompt(EARLIER, 0.0, Reuse.NONE, pipeline) for pipeline in pipelines]
    return str(explain_miss(np.concatenate(parts), cached_tokens, "here", earlier, **options))


@pytest.mark.parametrize(
    ("parts", "at"),
    [
        ([[1], EARLIER], 0),
        ([SYSTEM[:12], [1, 2], SYSTEM[13:], TALK, OTHER], 12),
        ([SYSTEM, TALK[500:], OTHER], 1000),
    ],
    ids=["a new first token", "a time in the system prompt", "dropped turns"],
)
def test_a_change_before_text_that_was_sent_before_is_named(parts, at):
    assert reason(parts, at) == f"the prompt changed at token {at}"


@pytest.mark.parametrize(
    ("parts", "cached_tokens"),
    [
        ([EARLIER, OTHER], 2000),
        ([EARLIER, OTHER], 1900),
        ([SYSTEM, OTHER], 1000),
        ([OTHER], 0),
        ([EARLIER[:1950], OTHER], 1950),
    ],
    ids=["a next turn", "a few tokens again", "another chat", "another text", "an edited last question"],
)
def test_new_text_is_no_miss(parts, cached_tokens):
    assert reason(parts, cached_tokens) == "None"


def test_a_lost_prefix_was_evicted_unless_only_another_pipeline_had_it():
    assert reason([EARLIER, OTHER], 1000) == "the prefix was evicted"
    assert reason([EARLIER, OTHER], 0, pipelines=["there"]) == "the pipeline moved"
    assert reason([EARLIER, OTHER], 0, pipelines=["there", "here"]) == "the prefix was evicted"


def test_the_larger_of_two_causes_is_named():
    assert reason([EARLIER[:300], [1], EARLIER[300:]], 0) == "the prompt changed at token 300"
    assert reason([EARLIER[:1700], [1], EARLIER[1700:]], 0) == "the prefix was evicted"


def test_a_change_costs_a_recurrent_model_the_tokens_since_its_checkpoint():
    assert reason([EARLIER[:1700], OTHER], 1000, checkpointing=Checkpointing()) == "the prompt changed at token 1700"
    assert reason([EARLIER, OTHER], 1000, checkpointing=Checkpointing()) == "the prefix was evicted"


def test_a_change_is_not_blamed_if_even_the_system_prompt_is_gone():
    hybrid = Checkpointing(system_tokens=1000)
    assert reason([SYSTEM, OTHER], 0, checkpointing=hybrid) == "the prefix was evicted"
    assert reason([EARLIER[:1700], OTHER], 1000, checkpointing=hybrid) == "the prompt changed at token 1700"
    assert reason([SYSTEM[:900], OTHER], 0, checkpointing=hybrid) == "the prompt changed at token 900"


def test_a_change_costs_a_sliding_window_earlier_tokens_only_beyond_its_reach():
    window = Checkpointing(rewind_tokens=400)
    assert reason([EARLIER[:1500], OTHER], 0, checkpointing=window) == "the prompt changed at token 1500"
    assert reason([EARLIER[:1700], OTHER], 0, checkpointing=window) == "the prefix was evicted"
