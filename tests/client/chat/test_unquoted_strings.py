"""Call formats with unquoted strings enforce a schema as JSON does."""

import json
import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment, ToolCallParser
from dsd_core.errors import UsageError
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat.tool_formats import CLOSE_GLM, FUNCTIONS, GEMMA, CallFormat
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import schema_grammar
from dsd_engine.grammar.text_formats import TEXT_FORMATS
from tests.client.chat.test_calls import TOKENIZER, VOCABULARY, read, with_tokens
from tests.engine.grammar.masks import allowed_ids

END = TokenId(0)
LONGEST = 200
"""Tokens of a call in a random walk."""

TEXTS = {
    "date": ["2024-02-29", "2024-11-30", "0000-12-31"],
    "time": ["12:00:00Z", "23:59:60.5+05:30", "00:00:00z"],
    "date-time": ["2024-02-29T12:00:00Z", "2024-11-30t12:59:59.123-23:59"],
    "duration": ["P1Y2M3DT4H5M6S", "P2W", "PT1H", "P3MT7S", "P1D"],
    "email": ["a.b+c@d-e.example", "{x}@[127.0.0.1]", "a@b"],
    "hostname": ["chat.example.org", "a-b.c", "x" * 63],
    "ipv4": ["127.0.0.1", "255.249.199.99"],
    "ipv6": ["::1", "1:2:3:4:5:6:7:8", "fe80::1:2", "1:2:3::", "::"],
    "uri": ["https://u:p@example.org:80/a/%20b?c=d/e#f", "urn:isbn:1", "http://[::1]/", "a:/b//c", "x://[v1.a:b]:/"],
    "uuid": ["123e4567-e89b-12d3-A456-426614174000"],
}
PATTERNS = {
    r"^[a-z]{2}/\d+$": ["ab/12", "ab/٣", "ab/"],
    r"^a$|^b": ["a", "ab", "b", "bc", "cb"],
    r"a|^b$": ["xay", "b", "bb"],
    r"^\w+\$": ["a$b", "é$", "$"],
    r"x.y": ["axyx-yb", "x\ny", 'x"y'],
    r"[|)]\W$": ["a|-", ")é", "|a", "b-"],
    r"\\$": ["a\\", "\\a"],
}
LIMITED = [
    *({"type": "string", "format": name} for name in TEXT_FORMATS),
    *({"type": "string", "pattern": pattern, "maxLength": 9} for pattern in PATTERNS),
    {"type": "string", "minLength": 2, "maxLength": 4},
    {"type": "string", "format": "date", "pattern": "^20"},
    {"enum": ["fox", "lazy dog", "7", "null"], "minLength": 2},
    {"const": 'a "quick" \n</param'},
]


def matcher_of(form: CallFormat, schema: Any, tags_are_tokens: bool = False) -> Matcher:
    tokenizer, vocabulary = with_tokens(form) if tags_are_tokens else (TOKENIZER, VOCABULARY)
    numbers = tokenizer.get_vocab() if tags_are_tokens else {}
    grammar = completion_grammar(OutputFormat(calls=form), numbers, tools={"go": schema}, required=True, parallel=False)
    return Matcher(vocabulary, Grammar(grammar, (END,)))


def takes(matcher: Matcher, text: str) -> bool:
    """Whether it may be the whole answer."""
    allowed = allowed_ids(matcher, np.array(TOKENIZER.encode(text, add_special_tokens=False), dtype=np.int64))
    return allowed is not None and END in allowed


def nearly(text: str, chance: random.Random) -> str:
    """Return the text, or what a slip or two make of it."""
    for _ in range(chance.randint(0, 2)):
        place, signs = chance.randint(0, len(text)), f"{text}09aZ:.-@/%[]# \né\""
        text = text[:place] + chance.choice([chance.choice(signs), ""]) + text[place + chance.randint(0, 1) :]
    return text


@pytest.mark.sampled("core")
@pytest.mark.parametrize("form", [FUNCTIONS, GEMMA], ids=["Coder", "Gemma"])
@pytest.mark.parametrize("rule", [*TEXTS, *PATTERNS])
def test_unquoted_strings_obey_the_same_formats_and_patterns_as_json(form: CallFormat, rule: str) -> None:
    limit = {"format": rule} if rule in TEXTS else {"pattern": rule}
    schema = {"type": "string", **limit}
    call = matcher_of(form, {"type": "object", "properties": {"a": schema}, "required": ["a"]})
    quoted = Matcher(VOCABULARY, Grammar(schema_grammar(schema), (END,)))
    chance, passed = random.Random(rule), 0
    texts = TEXTS.get(rule) or PATTERNS[rule]
    for text in [*texts, *(nearly(chance.choice(texts), chance) for _ in range(60))]:
        expected = takes(quoted, json.dumps(text, ensure_ascii=False))
        # Where a tag that is none ends a text after a line, one with a pattern is a line.
        if form is not FUNCTIONS or "\n" not in text:
            assert takes(call, form.example("go", {"a": text})) == expected, text
        passed += expected
    assert 3 < passed < 60


def schemas(chance: random.Random) -> Iterator[dict[str, Any]]:
    """Yield schemas of values: texts with limits, and what else they may be joined with."""
    while True:
        text = chance.choice(LIMITED)
        other = chance.choice([{"type": "null"}, {"type": "integer"}, {"type": "boolean"}, {"enum": [1, 2.5, True]}])
        tags = {"type": "array", "items": {"enum": ["x", 7]}, "minItems": 1, "maxItems": 3}
        yield chance.choice(
            [
                text,
                {"anyOf": [text, other]},
                {"allOf": [text], "description": "It is one."},
                {"$ref": "#/$defs/Text", "title": "It."},
                {"anyOf": [tags, {"$ref": "#/$defs/Text"}]},
                {"anyOf": [{"type": "string", "maxLength": 3}, tags]},
                {"type": ["string", "null"], "maxLength": 3},
                {"type": "integer", "minimum": 5, "maximum": 70},
                {"type": "object", "properties": {"b": text}, "required": ["b"], "additionalProperties": False},
            ]
        )


@pytest.mark.sampled("core")
@pytest.mark.parametrize("tags_are_tokens", [False, True])
@pytest.mark.parametrize("form", [FUNCTIONS, CLOSE_GLM, GEMMA], ids=["Coder", "GLM", "Gemma"])
def test_every_completed_call_obeys_its_schema(form: CallFormat, tags_are_tokens: bool) -> None:
    chance, ended, given = random.Random(7), 0, schemas(random.Random(7))
    tokenizer, _ = with_tokens(form) if tags_are_tokens else (TOKENIZER, VOCABULARY)
    for _ in range(30):
        schema = {
            "type": "object",
            "properties": {"a": next(given), "b": next(given)},
            "required": ["a"],
            "additionalProperties": False,
            "$defs": {"Text": chance.choice(LIMITED)},
        }
        call = matcher_of(form, schema, tags_are_tokens)
        said = answer(call, chance)
        if said is None:
            continue
        ended += 1
        reader = ToolCallParser(form, {"go": schema})
        parts = reader.push(tokenizer.decode(said, clean_up_tokenization_spaces=False))
        arguments = "".join(part.arguments for part in parts if isinstance(part, ToolCallFragment))
        arguments = json.dumps(json.loads(arguments), ensure_ascii=False, sort_keys=True)
        arguments = arguments.replace("\x7f", "\\u007f")  # as llguidance wants it
        assert takes(Matcher(VOCABULARY, Grammar(schema_grammar(schema), (END,))), arguments), (schema, arguments)
    assert ended > 10


def answer(call: Matcher, chance: random.Random) -> list[int] | None:
    """Return a random answer that the grammar allows, or None if it goes on for too long."""
    path: list[int] = []
    while len(path) < LONGEST:
        allowed = allowed_ids(call, np.array(path, dtype=np.int64))
        assert allowed is not None
        if END in allowed:
            return path
        path.append(int(chance.choice(allowed.tolist())))
    return None


@pytest.mark.parametrize("form", [FUNCTIONS, CLOSE_GLM, GEMMA], ids=["Coder", "GLM", "Gemma"])
def test_min_length_is_enforced_with_a_large_max_length(form: CallFormat) -> None:
    """A rejected string must leave the matcher usable for the next one."""
    limits = {"type": "string", "minLength": 1, "maxLength": 5000}
    call = matcher_of(form, {"type": "object", "properties": {"a": limits}, "required": ["a"]})
    for text, expected in (("", False), ("x", True), ("lazy dog\n" * 99, True), ("", False), ("x", True)):
        assert takes(call, form.example("go", {"a": text})) == expected, text


@pytest.mark.parametrize(
    ("types", "text", "expected"),
    [("string", "null", "null"), (["string", "null"], "null", None), (["string", "integer"], "7", 7)],
)
def test_an_ambiguous_value_is_a_string_only_if_no_other_type_fits(types: Any, text: str, expected: Any) -> None:
    tools = {"go": {"type": "object", "properties": {"a": {"type": types}}}}
    _, [(_, arguments)] = read(FUNCTIONS, FUNCTIONS.example("go", {"a": text}), random.Random(0), tools)
    assert json.loads(arguments) == {"a": expected}


@pytest.mark.parametrize(
    ("schema", "why"),
    [
        ({"properties": {"a": {"type": "string", "not": {"const": "x"}}}}, "at #/properties/a/not"),
        ({"properties": {"a": {"type": "string", "pattern": "(?=a)b"}}}, "look"),
        ({"properties": {"a": {"type": "string", "maxLength": -1}}}, "maxLength"),
        ({"properties": {"a": {"anyOf": [{"const": "all"}, {"type": "integer", "multipleOf": 5}]}}}, "multipleOf"),
        ({"properties": {"a": {"enum": ["a\n</parameter>\nb"]}}}, "closing tag"),
        ({"properties": {"a": {"$ref": "#/properties/a"}}}, "nothing|Infinite|circular"),
        ({"properties": {"a": {}}, "required": ["b"], "additionalProperties": False}, "requires|nsatisfiable"),
    ],
)
def test_an_unenforceable_schema_is_refused_with_the_reason(schema: Any, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        matcher_of(FUNCTIONS, {"type": "object", **schema})
