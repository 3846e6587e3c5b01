"""Old reasoning leaves a full context before any turn does, in large steps."""

import random
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.old_reasoning import TokenLimits, shorten, without_old_reasoning
from dsd_client.chat.prompt_settings import prompt_settings
from dsd_client.chat.rendering import Ending
from dsd_client.chat.request import ChatRequest, prepare_chat
from dsd_client.chat.truncation import truncate
from dsd_client.cli.commands.chat.context import offer_truncation
from dsd_core.speculation.prefix import common_prefix
from tests.client.chat.reasoning_templates import SWITCHED, THREE_EFFORTS
from tests.client.chat.test_templates import target_with

CONTEXT = 4000
LIMITS = TokenLimits(CONTEXT, CONTEXT - CONTEXT // 8)
KEEPING = (
    "{% for m in messages %}[{{ m.role[0] }}]{% if m.reasoning_content and (preserve_thinking is not false "
    "or 'user' not in messages[loop.index:] | map(attribute='role')) %}<think>{{ m.reasoning_content }}</think>{% endif %}"
    "{{ m.content }}{% for call in m.tool_calls or [] %}{{ call.function | tojson }}{% endfor %}{% endfor %}"
    "{% if add_generation_prompt %}[a]<think>{% endif %}"
)


@pytest.fixture(scope="module")
def target():
    return target_with(KEEPING)


def question(size=10):
    return {"role": "user", "content": "1" * size}


def reply(reasoning, size=10):
    """Each digit is a token."""
    return {"role": "assistant", "content": "2" * size, "reasoning_content": "7" * reasoning}


def step(number, reasoning):
    call = {"id": f"c{number}", "type": "function", "function": {"name": "f", "arguments": {}}}
    return [reply(reasoning, 0) | {"tool_calls": [call]}, {"role": "tool", "tool_call_id": call["id"], "content": "3" * 60}]


def text_of(history):
    return history.target.tokenizer.decode(history.whole_prompt())


def test_reasoning_stays_until_it_takes_more_than_is_free(target):
    def kept(reasoning, room=LIMITS):
        return text_of(shorten(ChatHistory(target, messages=[question(), reply(reasoning), question()]), room)).count("7")

    assert (kept(1900), kept(2100), kept(100_000)) == (1900, 0, 0)
    assert kept(3000, TokenLimits(CONTEXT, CONTEXT - 500, max_new_tokens=500)) == 3000, "the completion needs no more room"


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("seed", range(4))
def test_a_drop_takes_all_reasoning_and_the_next_turns_extend_their_prompts(target, seed):
    chance, history, prompts = random.Random(seed), ChatHistory(target, messages=[question()]), []
    for _ in range(24):
        lean = shorten(history, LIMITS)
        assert len(lean.messages) == len(history.messages)
        prompts.append(lean.whole_prompt())
        history.messages += [reply(chance.randrange(200, 400)), question()]
    rewritten = [turn for turn, (old, new) in enumerate(pairwise(prompts), 1) if common_prefix(old, new) < len(old)]
    assert 2 <= len(rewritten) <= 4
    assert all(later - earlier >= 4 for earlier, later in pairwise(rewritten))
    assert not any("7" in target.tokenizer.decode(prompts[turn]) for turn in rewritten)


@pytest.mark.parametrize("fills_context", [False, True])
@pytest.mark.parametrize("turns", [6, 9, 14])
def test_the_turns_that_stay_are_those_of_the_chat_without_reasoning(target, turns, fills_context):
    messages = [*(message for _ in range(turns) for message in (question(200), reply(900, 200))), question()]
    bare = [{"role": message["role"], "content": message["content"]} for message in messages]
    expected = truncate(ChatHistory(target, messages=bare), LIMITS.max_prompt, CONTEXT, fills_context=fills_context)
    lean = shorten(ChatHistory(target, messages=messages), replace(LIMITS, fills_context=fills_context))
    assert lean.whole_prompt() == expected.whole_prompt()
    assert lean.dropped_reasoning == len(lean.messages) // 2


def test_the_steps_of_a_tool_loop_lose_their_reasoning_before_any_goes(target):
    messages = [question(), *(message for number in range(12) for message in step(number, 400))]
    lean = shorten(ChatHistory(target, messages=messages), LIMITS)
    assert (len(lean.messages), 0 < lean.dropped_reasoning <= 12) == (len(messages), True)


def test_the_latest_tool_loop_keeps_its_reasoning_after_old_turns_have_gone(target):
    earlier = [message for _ in range(10) for message in (question(200), reply(900, 200))]
    lean = shorten(ChatHistory(target, messages=[*earlier, question(), *step(0, 50), *step(1, 50)]), LIMITS)
    assert (len(lean.messages) < len(earlier), text_of(lean).count("7")) == (True, 100)


def test_reasoning_that_the_template_omits_takes_no_room(target):
    messages = [question(2500), reply(3000), question(), *step(0, 100)]
    history = ChatHistory(target, messages=messages, variables={"preserve_thinking": False})
    assert shorten(history, LIMITS) is history


def test_a_thought_that_is_being_continued_stays(target):
    messages = [question(), reply(1500), question(), reply(2400, 0)]
    lean = without_old_reasoning(ChatHistory(target, messages=messages, ending=Ending.CONTINUED), LIMITS)
    assert (text_of(lean).count("7"), lean.dropped_reasoning) == (2400, 1)


async def test_the_terminal_drops_reasoning_once_and_still_saves_it(target):
    client = SimpleNamespace(target=target, context_length=AsyncMock(return_value=CONTEXT))
    history = ChatHistory(target, messages=[question(), reply(3000)])
    history.prompt("And back?")
    prepared = await prepare_chat(client, ChatRequest(history, truncation="reasoning"))
    lean, history = prepared.prompt, prepared.history
    assert target.tokenizer.decode(lean) == f"[u]{'1' * 10}[a]{'2' * 10}[u]And back?[a]<think>"
    said = "77</think>22"
    history.add_completion(said, target.encode(said))
    later = history.prompt("Sure?")
    prepared = await prepare_chat(client, ChatRequest(history, truncation="reasoning"))
    assert (later[: len(lean)], prepared.prompt) == (lean, later)
    assert "7" * 3000 in str(history.as_saved_chat().messages)


def test_the_terminal_offers_the_reasoning_before_a_turn_if_an_answer_was_cut(target, monkeypatch):
    asked = []
    monkeypatch.setattr("click.confirm", lambda text, default: asked.append(text) or True)
    history = ChatHistory(target, messages=[question(), reply(1500), question(), reply(1000, 200)])
    assert offer_truncation(history, CONTEXT, cut_tokens=1200)
    assert asked == ["The conversation is full. Drop its earlier reasoning from the context, and answer again?"]
    assert (len(history.messages), history.dropped, "7" in target.tokenizer.decode(history.last_prompt)) == (3, 0, False)


def test_only_settings_that_change_earlier_text_can_explain_a_miss(target):
    efforts = target_with(THREE_EFFORTS).tokenizer
    low, off = (prompt_settings(efforts, each) for each in ({"reasoning_effort": "low"}, {"enable_thinking": False}))
    assert (list(low), list(off), low != off) == (["the reasoning effort"], ["the reasoning effort"], True)
    assert prompt_settings(efforts, {"reasoning_effort": "high", "enable_thinking": True}) == {}, "it means the default"
    assert prompt_settings(target_with(SWITCHED).tokenizer, {"enable_thinking": False}) == {}
    assert list(prompt_settings(target.tokenizer, {"preserve_thinking": False})) == ["the template variable preserve_thinking"]
