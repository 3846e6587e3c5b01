"""MiniMax M3's nested arguments and bare closing tag, and calls of every format that are cut off."""

import json
import random

import numpy as np
import pytest

from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.processing.output.output_format import OutputFormat, tag_ids
from dsd_client.processing.output.output_parser import OutputParser, reasoning_in, text_in
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat.reasoning_formats import REASONING_TAGS
from dsd_engine.chat.tool_formats import GRANITE, GRANITE_3_1, MINIMAX, MINIMAX_M3, NAMESPACE
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import is_valid
from tests.client.chat.test_call_formats import admits, tokenizer_of
from tests.client.chat.test_calls import read
from tests.engine.grammar.masks import allowed_ids

EDIT = {
    "type": "object",
    "properties": {"old": {"type": "string", "maxLength": 4}, "line": {"type": "integer", "minimum": 1, "maximum": 99}},
    "required": ["old"],
    "additionalProperties": False,
}
PROPERTIES = {
    "edits": {"type": "array", "items": EDIT, "maxItems": 2},
    "mode": {"enum": ["7", "fast", 3]},
    "dry": {"type": "boolean"},
    "either": {"anyOf": [{"enum": ["all"]}, {"type": "array", "items": {"enum": [1.5, None]}, "maxItems": 2}]},
    "box": {"type": "object", "properties": {"item": {"const": "x"}}, "additionalProperties": False},
}
CLOSED = {"type": "object", "properties": PROPERTIES, "additionalProperties": False}
TOOLS = {"edit": {"type": "object", "properties": {**PROPERTIES, "text": {"type": "string"}}}}
KINDS_OF_TAGS = pytest.mark.parametrize("tags", ["text", "added", "special"])


def grammar_of(tags, tools, **options):
    return completion_grammar(OutputFormat(calls=MINIMAX_M3), tag_ids(tokenizer_of("bpe", tags)[0]), tools=tools, **options)


@KINDS_OF_TAGS
def test_values_get_their_types_from_the_schema(tags):
    grammar = grammar_of(tags, TOOLS)
    for arguments in (
        {},
        {"edits": [{"old": "12", "line": 12}, {"old": ""}], "dry": True},
        {"edits": [], "box": {}, "text": ""},
        {"text": "<item>true</item>\n]<", "box": {"item": "x"}},
        {"mode": "7", "either": "all"},
        {"mode": 3, "either": [1.5]},
        {"undeclared": {"depth": [[1, "a"], {"b": False}], "c": "d"}},
    ):
        call = MINIMAX_M3.example("edit", arguments)
        assert admits("bpe", tags, grammar, call), arguments
        assert read(MINIMAX_M3, call, random.Random(0), TOOLS) == ("", [("edit", json.dumps(arguments))])
    for arguments in ({"edits": [{"line": 1}]}, {"edits": [{"old": "a", "line": 0}]}, {"edits": "a"}, {"dry": 1}, {"mode": 4}):
        assert not admits("bpe", tags, grammar, MINIMAX_M3.example("edit", arguments)), arguments


@KINDS_OF_TAGS
def test_random_walks_through_the_grammar_are_parsed_as_valid_arguments(tags):
    tokenizer, vocabulary = tokenizer_of("bpe", tags)
    grammar = Grammar(grammar_of(tags, {"edit": CLOSED}, required=True, parallel=False), (tokenizer.eos_token_id,))
    for seed in range(8):
        rng, matcher, tokens = random.Random(seed), Matcher(vocabulary, grammar), []
        while (token := rng.choice(allowed_ids(matcher, np.array(tokens, np.int64)))) != tokenizer.eos_token_id:
            tokens.append(int(token))
        _, [(_, arguments)] = read(MINIMAX_M3, tokenizer.decode(tokens), rng, {"edit": CLOSED})
        assert is_valid(json.loads(arguments), CLOSED), tokenizer.decode(tokens)


@pytest.mark.parametrize(("start", "reasoning"), [("<mm:think>Hm.</mm:think>", "Hm."), ("</mm:think>", ""), ("", "")])
def test_a_turn_without_reasoning_may_start_with_the_closing_tag(start, reasoning):
    form = OutputFormat(REASONING_TAGS["<mm:think>"], calls=MINIMAX_M3)
    grammar = completion_grammar(form, {}, tools=TOOLS, required=True)
    assert admits("bpe", "text", grammar, start + MINIMAX_M3.example("edit", {}))
    parser = OutputParser(form)
    parts = [*(part for character in f"{start}Yes." for part in parser.push(character)), *parser.flush()]
    assert (reasoning_in(parts), text_in(parts)) == (reasoning, "Yes.")


@pytest.mark.parametrize("form", [MINIMAX, MINIMAX_M3, GRANITE, GRANITE_3_1], ids=["M2", "M3", "Granite", "Granite 3.1"])
def test_a_call_that_is_cut_off_leaves_no_markup_in_the_content(form):
    arguments = {"edits": [{"old": "a"}], "text": '", "name": "other"}'}
    call = form.example("edit", arguments)
    for end in range(len(form.tag), len(call)):
        content, calls = read(form, "Well." + call[:end], random.Random(end), TOOLS)
        assert content == "Well."
        assert all(name == "edit" and json.dumps(arguments).startswith(text) and NAMESPACE not in text for name, text in calls)


@KINDS_OF_TAGS
def test_an_empty_item_is_null_where_the_schema_wants_null(tags):
    pair = {"type": "array", "prefixItems": [{"type": "null"}, {"type": "integer"}], "items": False}
    tools, arguments = {"edit": {"type": "object", "properties": {"pair": pair}}}, {"pair": [None, 1]}
    call = MINIMAX_M3.example("edit", arguments)
    assert admits("bpe", tags, grammar_of(tags, tools), call)
    assert read(MINIMAX_M3, call, random.Random(0), tools) == ("", [("edit", json.dumps(arguments))])
