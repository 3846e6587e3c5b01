"""The work for a chat that far exceeds the context follows the context, and not the chat."""

import random

import pytest

from dsd_client.chat import history as history_module
from dsd_client.chat import rendering, truncation, turns
from dsd_client.chat.history import ChatHistory
from dsd_client.chat.truncation import truncate
from dsd_core.errors import PromptTooLong
from tests.client.chat.test_control_tokens import PLAIN_TEMPLATE, bytes_in_words, said, target_of
from tests.client.chat.test_prompt_encoder import tokenizer_of

CONTEXT = 600
DROPS_THOUGHTS = PLAIN_TEMPLATE.replace("m['content']", "m['content'].split('</think>')[-1]")


def chat(count, question="And then?", answer="the quick fox " * 5, template=PLAIN_TEMPLATE):
    messages = [said("assistant", answer) if index % 2 else said("user", question) for index in range(count + 1)]
    return ChatHistory(target_of(tokenizer_of(bytes_in_words(), template=template)), messages=messages)


@pytest.fixture
def rendered(monkeypatch):
    """The number of messages in each rendering."""
    counts, apply = [], rendering.apply_template
    monkeypatch.setattr(rendering, "apply_template", lambda *a, **named: counts.append(len(a[1])) or apply(*a, **named))
    return counts


@pytest.mark.parametrize("fills_context", [False, True])
def test_truncation_renders_little_of_what_it_drops(rendered, fills_context):
    history = chat(2000)
    shorter = truncate(history, 500, CONTEXT, fills_context=fills_context)
    assert 1 < len(shorter.messages) < 50
    assert max(rendered) < 150
    assert sum(rendered) < 1000


@pytest.mark.parametrize("texts", [{}, {"question": "", "answer": ""}], ids=["long answers", "empty messages"])
def test_a_long_history_is_refused_after_rendering_its_end(rendered, texts):
    with pytest.raises(PromptTooLong, match="has at least"):
        chat(4000, **texts).whole_prompt(CONTEXT)
    assert max(rendered) < 400


@pytest.mark.parametrize("contexts", [2, 4])
def test_a_chat_of_many_messages_and_a_few_context_lengths_is_not_rendered_whole(rendered, contexts):
    context = len(chat(400).whole_prompt())
    with pytest.raises(PromptTooLong):
        chat(400 * contexts).whole_prompt(context)
    assert max(rendered) < 2 * 400


def test_a_chat_of_many_messages_that_fits_is_rendered_once(rendered):
    context = len(chat(600).whole_prompt())
    rendered.clear()
    assert len(chat(600).whole_prompt(context)) == context
    assert [count for count in rendered if count > 100] == [601]


def test_text_that_the_template_drops_does_not_count():
    history = chat(12, answer=f"<think>{'hmm ' * 1000}</think>Yes.", template=DROPS_THOUGHTS)
    assert len(history.whole_prompt(CONTEXT)) < CONTEXT
    assert truncate(history, CONTEXT) is history


@pytest.mark.faults("core")
@pytest.mark.parametrize("seed", range(8))
def test_the_cut_is_that_of_a_search_without_estimates(seed, monkeypatch):
    draw = random.Random(seed)
    history = chat(2 * draw.randrange(10, 150), template=DROPS_THOUGHTS)
    for message in history.messages[1::2]:
        message["content"] = f"<think>{'hmm ' * draw.choice([0, seed % 2 * 400])}</think>{'fox ' * draw.randrange(1, 30)}"
    kept = truncate(history, 500, CONTEXT, fills_context=seed > 3).messages
    for module in truncation, turns, history_module:
        monkeypatch.setattr(module, "SUSPECT_CHARACTERS_PER_TOKEN", 10**6)
    assert kept == truncate(history, 500, CONTEXT, fills_context=seed > 3).messages
