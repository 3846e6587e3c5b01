"""Muse Glimmer writes its reasoning, its content and each call as a message with a recipient."""

import json
import random

import pytest

from dsd_client.chat.tools.grammar import completion_grammar, no_call_grammar
from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.output.output_format import OutputFormat, detect_reasoning_format, tag_ids
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.sdk.chat_answer import ChatAnswer
from dsd_engine.chat.reasoning_formats import MUSE_REASONING
from dsd_engine.chat.tool_formats import MUSE
from tests.client.chat.test_call_formats import TOOLS, admits, tokenizer_of, tokens_of
from tests.client.chat.test_stop_strings import scanned
from tests.client.chat.test_templates import target_with

NEXT = "<|eom|><|start|>assistant"
THOUGHT, SAID = f" to=self<|message|>The user greets.{NEXT}", " to=user<|message|>Hello!"
CALL = """ to=count<|message|><atem:function_calls>
<atem:invoke name="count">
<atem:parameter name="most">35</atem:parameter>
</atem:invoke>
</atem:function_calls>"""
CHAT = OutputFormat(MUSE_REASONING, text=MUSE_REASONING.content)
WITH_TOOLS = OutputFormat(MUSE_REASONING, text=MUSE_REASONING.content, calls=MUSE)
families = pytest.mark.parametrize("family", ["bpe", "sentencepiece"])


def parsed(form, text, chance):
    reader, parts = OutputParser(form, TOOLS), []
    while text:
        length = chance.randint(1, 9)
        parts, text = parts + reader.push(text[:length]), text[length:]
    answer = ChatAnswer().with_parts([*parts, *reader.flush()])
    return answer.thoughts, answer.text, [(call.name, call.arguments) for call in answer.calls]


def test_the_format_is_detected_from_the_template():
    tokenizer = target_with("<|start|>assistant to=self<|message|>{{ messages }}<|start|>assistant").tokenizer
    assert detect_reasoning_format(tokenizer).after(f"Hi{NEXT}") == CHAT


@families
@pytest.mark.parametrize(
    ("output", "reasoning", "content", "calls"),
    [
        (THOUGHT + SAID, "The user greets.", "Hello!", 0),
        (SAID, "", "Hello!", 0),
        (" to=user<|message|> to=count", "", " to=count", 0),
        (THOUGHT * 2 + CALL, "The user greets." * 2, "", 1),
        (CALL + NEXT + CALL, "", "", 2),
        (THOUGHT + SAID + NEXT + CALL + NEXT + CALL, "The user greets.", "Hello!", 2),
        (" to=user<|message|>" + NEXT + CALL, "", "", 1),
    ],
)
def test_a_turn_passes_the_grammar_and_is_parsed(family, output, reasoning, content, calls):
    tokenizer, _ = tokenizer_of(family, "special")
    assert admits(family, "special", completion_grammar(WITH_TOOLS, tag_ids(tokenizer), tools=TOOLS), output)
    for form in (WITH_TOOLS,) if calls else (WITH_TOOLS, CHAT):
        detokenizer = Detokenizer(tokenizer, tokens_of(tokenizer, "the"), marks=form.marks(tokenizer))
        text = "".join(map(detokenizer.push, tokens_of(tokenizer, output)))
        for seed in range(5):
            assert parsed(form, text, random.Random(seed)) == (reasoning, content, [("count", '{"most": 35}')] * calls)


@families
def test_the_grammar_enforces_the_request(family):
    tags, answer = tag_ids(tokenizer_of(family, "special")[0]), f" to=user<|message|>{json.dumps([1])}"
    wrong_name = CALL.replace('invoke name="count"', 'invoke name="other"')
    cases = [
        (completion_grammar(WITH_TOOLS, tags, tools=TOOLS), CALL, ["Hello!", wrong_name, CALL.replace("35", "true")]),
        (completion_grammar(WITH_TOOLS, tags, tools=TOOLS, required=True, parallel=False), CALL, [SAID, CALL + NEXT + CALL]),
        (completion_grammar(CHAT, tags, answer={"type": "array"}), answer, [SAID, CALL]),
        (no_call_grammar(CHAT, tags, MUSE), SAID, [CALL, SAID + NEXT + CALL]),
    ]
    for grammar, valid, invalid in cases:
        assert admits(family, "special", grammar, THOUGHT + valid)
        assert not any(admits(family, "special", grammar, THOUGHT + each) for each in invalid)


def test_no_header_reaches_the_content_of_a_truncated_turn():
    tokenizer, _ = tokenizer_of("bpe", "special")
    for output in (THOUGHT + SAID + NEXT + CALL + NEXT + CALL, CALL):
        tokens = tokens_of(tokenizer, output)
        for length in range(len(tokens)):
            _, content, _ = parsed(WITH_TOOLS, tokenizer.decode(tokens[:length]), random.Random(length))
            assert "Hello!".startswith(content), length


def test_a_message_without_a_recipient_is_content():
    assert parsed(CHAT, THOUGHT + "<|message|>Hello!", random.Random(0)) == ("The user greets.", "Hello!", [])


def test_stop_strings_apply_to_the_content_only():
    assert scanned(WITH_TOOLS, THOUGHT + SAID + " The user", ["user", "="]) == ("The user greets.", "Hello! The ", [], True)
