"""Tool calls: their formats, their grammars and incremental parsing."""

import json
import random
from functools import lru_cache
from typing import Any

import numpy as np
import pytest

from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.processing.output.output_format import TAG, OutputFormat
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment, ToolCallParser
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING, REASONING_TAGS, ReasoningTags
from dsd_engine.chat.tool_formats import (
    CLOSE_GLM,
    DEEPSEEK,
    FENCED_DEEPSEEK,
    FUNCTIONS,
    GEMMA,
    GLM,
    GPT_OSS,
    MISTRAL,
    MISTRAL_LIST,
    PHI,
    TAGGED,
    WHOLE,
    CallFormat,
)
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.vocabulary import read_vocabulary
from tests.conftest import build_tokenizer
from tests.engine.grammar.masks import allowed_ids

TOKENIZER = build_tokenizer()
VOCABULARY = read_vocabulary(TOKENIZER, len(TOKENIZER))
TOOLS: dict[str, Any] = {
    "count": {"type": "object", "properties": {"of": {"type": "string"}}, "required": ["of"], "additionalProperties": False},
    "stop": {"type": "object", "properties": {}, "additionalProperties": False},
}
COUNT, STOP = ('{"of": "a } \\" { b"}', "{}")


def read(form: CallFormat, text: str, cuts: random.Random, tools: Any = None) -> tuple[str, list[tuple[str, str]]]:
    """The text and the calls of an answer that comes in parts."""
    reader, said, calls = ToolCallParser(form, tools), "", list[list[str]]()
    while text:
        length = cuts.randint(1, 12)
        for part in reader.push(text[:length]):
            if isinstance(part, str):
                said += part
            elif part.name:
                calls.append([part.name, part.arguments])
            else:
                calls[part.index][1] += part.arguments
        text = text[length:]
    return said + reader.flush(), [(name, arguments) for name, arguments in calls]


@pytest.mark.parametrize(
    ("form", "text", "expected"),
    [
        (TAGGED, "Hello <tool\n\nyou.\n", ("Hello <tool\n\nyou.\n", [])),
        (TAGGED, f"Well.\n\n{TAGGED.written('count', COUNT)}", ("Well.", [("count", COUNT)])),
        (
            TAGGED,
            f"{TAGGED.written('count', COUNT)}\n{TAGGED.written('stop', STOP)}\nDone.",
            ("Done.", [("count", COUNT), ("stop", STOP)]),
        ),
        (TAGGED, TAGGED.written("count", COUNT)[:-25], ("", [("count", COUNT[:-11])])),
        (TAGGED, '<tool_call>\n{"na', ("", [])),
        (WHOLE, WHOLE.written("count", COUNT), ("", [("count", COUNT)])),
        (WHOLE, "It is " + WHOLE.written("count", COUNT), ("It is " + WHOLE.written("count", COUNT), [])),
    ],
)
def test_parsing_does_not_depend_on_chunk_boundaries(form: CallFormat, text: str, expected: Any) -> None:
    for seed in range(40):
        assert read(form, text, random.Random(seed)) == expected


def test_a_call_begins_with_its_name_and_an_id() -> None:
    first, *_ = ToolCallParser(TAGGED).push(TAGGED.written("count", COUNT))
    assert isinstance(first, ToolCallFragment)
    assert (first.index, first.name, first.arguments) == (0, "count", "")
    assert first.id.startswith("call_")


def passes(text: str, form: CallFormat, vocabulary: dict[str, int] | None = None, **options: Any) -> bool:
    """Whether a whole answer does."""
    grammar = completion_grammar(OutputFormat(calls=form), vocabulary or {}, tools=TOOLS, **options)
    matcher = Matcher(VOCABULARY, Grammar(grammar, (TokenId(0),)))
    path = np.array(TOKENIZER.encode(text, add_special_tokens=False), dtype=np.int64)
    allowed = allowed_ids(matcher, path)
    return allowed is not None and 0 in allowed


def test_the_grammar_constrains_calls_but_not_free_text() -> None:
    call = TAGGED.written("count", COUNT)
    assert passes("Any text, with { and <tool.\n", TAGGED)
    assert passes(f"Well.\n{call}\n{call}", TAGGED)
    assert not passes(call.replace("count", "other"), TAGGED)
    assert not passes(call.replace('"of"', '"if"'), TAGGED)
    assert not passes(call[:-20], TAGGED)
    assert not passes(f"{call}{call}", TAGGED, parallel=False)
    assert passes(WHOLE.written("stop", STOP), WHOLE)
    assert passes("Hello.", WHOLE)
    assert not passes(WHOLE.written("other", STOP), WHOLE)


def test_the_grammar_rejects_plain_text_when_a_call_is_required() -> None:
    call = TAGGED.written("stop", STOP)
    assert passes(call, TAGGED, required=True)
    assert passes(f"{call}\n{call}", TAGGED, required=True)
    assert not passes(f"{call}\n{call}", TAGGED, required=True, parallel=False)
    assert not passes("Hello.", TAGGED, required=True)


def test_the_grammar_admits_either_a_call_or_text_that_matches_the_schema() -> None:
    answer = {"const": 7}
    assert passes("7", TAGGED, answer=answer)
    assert passes(TAGGED.written("stop", STOP), TAGGED, answer=answer)
    assert not passes("8", TAGGED, answer=answer)


# -- how each family writes calls ------------------------------------------------------------------------------------------

FORMS = {
    "Qwen": TAGGED,
    "Llama": WHOLE,
    "Coder": FUNCTIONS,
    "GLM 4.5": GLM,
    "GLM 4.7": CLOSE_GLM,
    "Gemma": GEMMA,
    "Mistral": MISTRAL,
    "Mistral 2024": MISTRAL_LIST,
    "Phi": PHI,
    "DeepSeek V3.1": DEEPSEEK,
    "DeepSeek V3": FENCED_DEEPSEEK,
    "gpt-oss": GPT_OSS,
}
PICK: dict[str, Any] = {
    "type": "object",
    "properties": {
        "of": {"enum": ["fox", "dog"]},
        "note": {"anyOf": [{"type": "string"}, {"type": "null"}]},
        "most": {"type": "integer"},
        "where": {"$ref": "#/$defs/Place"},
        "code": {"type": "string", "pattern": "^[a-z]{2}/[0-9]+$"},
        "word": {"type": "string", "minLength": 1, "maxLength": 5},
    },
    "required": ["of", "where"],
    "additionalProperties": False,
    "$defs": {
        "Place": {
            "type": "object",
            "properties": {"tags": {"type": "array", "items": {"type": "string"}}, "near": {"$ref": "#/$defs/Place"}},
            "required": ["tags"],
            "additionalProperties": False,
        }
    },
}
PICKED = {
    "of": "fox",
    "note": 'a "quick" one,\n{or} so',
    "most": 7,
    "where": {"tags": ["brown", "x"], "near": {"tags": []}},
    "code": "ab/12",
    "word": "lazy",
}


@lru_cache
def with_tokens(form: CallFormat) -> tuple[Any, Any]:
    """A tokenizer in which the form's tags are tokens, as those of its family are, and what a grammar knows of it."""
    tokenizer = build_tokenizer()
    tags = TAG.findall(" ".join(form.tags))
    tokenizer.add_special_tokens({"additional_special_tokens": sorted(set(tags))})
    return tokenizer, read_vocabulary(tokenizer, len(tokenizer))


@pytest.fixture(params=FORMS.values(), ids=FORMS)
def form(request: pytest.FixtureRequest) -> CallFormat:
    found: CallFormat = request.param
    return found


@pytest.mark.sampled("core")
@pytest.mark.parametrize("tags_are_tokens", [False, True])
def test_the_grammar_enforces_the_tool_schema_in_every_call_format(form: CallFormat, tags_are_tokens: bool) -> None:
    tokenizer, vocabulary = with_tokens(form) if tags_are_tokens else (TOKENIZER, VOCABULARY)
    numbers = tokenizer.get_vocab() if tags_are_tokens else {}

    def passes(arguments: dict[str, Any], name: str = "pick", required: bool = False, before: str = "") -> bool:
        tools = {"pick": PICK, "stop": TOOLS["stop"], "any": {"type": "object"}}
        text = GPT_OSS_REASONING.content if form is GPT_OSS else ""
        grammar = completion_grammar(OutputFormat(calls=form, text=text), numbers, tools=tools, required=required)
        matcher = Matcher(vocabulary, Grammar(grammar, (TokenId(0),)))
        path = np.array(tokenizer.encode(before + form.example(name, arguments), add_special_tokens=False), dtype=np.int64)
        allowed = allowed_ids(matcher, path)
        return allowed is not None and 0 in allowed

    for required in (False, True):
        assert passes(PICKED, required=required)
        assert passes({"of": "dog", "where": {"tags": []}}, required=required)
        assert passes({}, "stop", required)
        assert passes({"what": "ever"}, "any", required)
        assert not passes({**PICKED, "of": "cat"}, required=required)
        assert not passes({"of": "dog"}, required=required)
        assert not passes({**PICKED, "code": "ab/"}, required=required)
        assert not passes({**PICKED, "word": "jumping"}, required=required)
        assert not passes({**PICKED, "where": {"tags": [7]}}, required=required)
        assert not passes(PICKED, "puck", required)
    assert passes(PICKED, before="Well.\n") == (form is not GPT_OSS)  # to Llama that is text
    assert not passes(PICKED, before="Well.\n", required=True)


def test_every_call_format_is_parsed_into_json_arguments(form: CallFormat) -> None:
    one, other = form.example("pick", PICKED), form.example("stop", {})
    if form.last:
        one, other = one.removesuffix(form.last) + form.between, other.removeprefix(form.first)
    elif not form.tag:
        other = ""
    for seed in range(20):
        said, calls = read(form, one + other, random.Random(seed), {"pick": PICK})
        assert said == ""
        assert [name for name, _ in calls] == ["pick", "stop"][: 1 + bool(other)]
        assert [json.loads(arguments) for _, arguments in calls] == [PICKED, {}][: len(calls)]


@pytest.mark.parametrize("form", [FUNCTIONS, GLM, GEMMA])
def test_a_control_token_spelled_in_a_schema_stays_text(form: CallFormat) -> None:
    def tokens(choice: str) -> int:
        schema = {"type": "object", "properties": {choice: {"enum": [choice]}}, "additionalProperties": False}
        numbers = {"<tool_call>": 5, "<|tool_call>": 6}
        return completion_grammar(OutputFormat(calls=form), numbers, tools={"a": schema}).count("<[")

    assert tokens("x") == tokens("<tool_call>") == tokens("<|tool_call>")


@pytest.mark.sampled("core")
@pytest.mark.parametrize("thoughts", REASONING_TAGS.values(), ids=REASONING_TAGS)
@pytest.mark.parametrize("tags_are_tokens", [False, True])
def test_the_schema_applies_only_after_the_reasoning(thoughts: ReasoningTags, tags_are_tokens: bool) -> None:
    text = GPT_OSS_REASONING.content if thoughts is GPT_OSS_REASONING else ""
    thoughts = ReasoningTags(
        thoughts.opens, thoughts.closes.replace("<|end|>", "<|over|>")
    )  # which ends this tokenizer's answers
    tokenizer, vocabulary = TOKENIZER, VOCABULARY
    if tags_are_tokens:
        tokenizer = build_tokenizer()
        tags = TAG.findall(thoughts.opens + thoughts.closes + text)
        tokenizer.add_special_tokens({"additional_special_tokens": sorted(set(tags))})
        vocabulary = read_vocabulary(tokenizer, len(tokenizer))

    def passes(said: str, is_thinking: bool, tools: Any = None) -> bool:
        form = OutputFormat(thoughts, is_thinking, text, TAGGED if tools else None)
        numbers = tokenizer.get_vocab() if tags_are_tokens else {}
        matcher = Matcher(
            vocabulary, Grammar(completion_grammar(form, numbers, answer={"const": 7}, tools=tools), (TokenId(0),))
        )
        allowed = allowed_ids(matcher, np.array(tokenizer.encode(said, add_special_tokens=False), dtype=np.int64))
        return allowed is not None and 0 in allowed

    thought = f"It is 7.{thoughts.closes}"
    for tools in (None, TOOLS):
        assert passes(f"{text}7", False, tools)
        assert passes(f"{thoughts.opens}{thought}{text}7", False, tools)
        assert passes(f"{thought}\n\n{text}7", True, tools)
        assert not passes(f"{thoughts.opens}{thought}{text}8", False, tools)
        assert not passes(f"{thoughts.opens}It is 7.", False, tools)
        assert not passes("7", True, tools)
    assert passes(thought + TAGGED.written("stop", STOP), True, TOOLS)
