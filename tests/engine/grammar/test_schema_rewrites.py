"""Schemas as pydantic, zod and older drafts write them are enforced, numbers end, and long strings have the fuel they need."""

import json
import random
from typing import Annotated, Literal

import numpy as np
import pytest
from llguidance import LLTokenizer, TokenizerWrapper
from pydantic import BaseModel, Field, TypeAdapter

from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import schema_grammar
from tests.engine.grammar.masks import allowed_ids
from tests.engine.grammar.test_matcher import matcher, tokens


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


def admits(schema, value):
    allowed = allowed_ids(matcher(schema), tokens(json.dumps(value)))
    return allowed is not None and 0 in allowed


RECORD = {"type": "object", "propertyNames": {"type": "string"}, "additionalProperties": {"$ref": "#"}}
INNER = {"$id": "inner.json", "$ref": "#/$defs/A", "$defs": {"A": {"const": 1}}}


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        ({"anyOf": [{"type": "number"}, RECORD]}, {"a": {"b": 1}}, {"a": {"b": "1"}}),
        ({**RECORD, "propertyNames": {"pattern": "^a"}}, {"ab": {}}, {"ba": {}}),
        (TypeAdapter(dict[Literal["a", "b"], int]).json_schema(), {"b": 1}, {"c": 1}),
        (TypeAdapter(Annotated[Cat | Dog, Field(discriminator="kind")]).json_schema(), {"kind": "cat", "lives": 1}, {}),
        ({"anyOf": [{"anyOf": [{"not": {}}, {"type": "string"}]}, {"type": "null"}]}, "a", 1),
        ({"oneOf": [{"const": number, "title": "A code"} for number in range(400)]}, 399, 400),
        ({"items": [{"type": "null"}, {"$ref": "#/items/0"}], "additionalItems": False}, [None] * 2, [None] * 3),
        ({"type": "integer", "minimum": 1, "exclusiveMinimum": True}, 2, 1),
        ({"properties": {"a": {}}, "unevaluatedProperties": False, "uniqueItems": False}, {"a": 1}, {"b": 1}),
        ({"$ref": "#one", "$defs": {"A": {"$anchor": "one", "const": 1}, "Unused": {"contains": {}}}}, 1, 2),
        ({"$ref": "inner.json", "$defs": {"A": {"const": 2}, "B": INNER}}, 1, 2),
        ({"type": "number", "multipleOf": 0.01}, 1.5, 1.505),
        ({"type": "integer", "minimum": 10**30}, 10**30, 10**30 - 1),
        ({"properties": {"steps": {}, "answer": {}}}, {"steps": 1, "answer": 2}, {"answer": 2, "steps": 1}),
    ],
)
def test_a_rewritten_schema_admits_valid_values_and_rejects_invalid_ones(schema, valid, invalid):
    assert admits(schema, valid)
    assert not admits(schema, invalid)


@pytest.mark.parametrize("limits", [{}, {"minimum": 0}, {"exclusiveMaximum": 9}, {"multipleOf": 5}, {"multipleOf": 0.5}])
@pytest.mark.parametrize("kind", [{}, {"type": "integer"}, {"type": "number"}])
def test_numbers_have_a_bounded_number_of_digits(kind, limits):
    found = matcher({**kind, **limits})
    assert allowed_ids(found, tokens("5")) is not None
    for start in ("5", "-5", "0.", "1.5", "1e", "1e-"):
        assert all(allowed_ids(found, tokens(start + digit * 21)) is None for digit in "05")


def test_exponentially_expanding_unions_are_refused():
    with pytest.raises(UsageError, match="too many alternatives"):
        schema_grammar({"allOf": [{"anyOf": [{"minimum": 1}, {"maximum": 9}]}] * 40})


def test_a_long_chain_of_rules_does_not_overflow_the_stack():
    assert admits({"prefixItems": [{}] * 4000}, [1, "a"])


class WideVocabulary:
    """Bytes, and long tokens that mix scripts and escapes: a mask visits as many lexer states as with a real vocabulary."""

    bos_token_id, eos_token_id, special_token_ids = None, 256, (256,)

    def __init__(self):
        chance, endings = random.Random(0), ["é", "日", "\u2003", "🙂", "\\n", "\\u00", '"', "%2", ":", "/"]
        words = {chance.choice(" a-") * chance.randint(1, 200) + chance.choice(endings) for _ in range(3000)}
        self.tokens = [*(bytes([byte]) for byte in range(256)), b"<end>", *sorted(word.encode() for word in words)]

    def __call__(self, text):
        return list(text)


@pytest.mark.parametrize("limits", [{"pattern": "\\S", "maxLength": 500}, {"format": "uri", "maxLength": 2083}])
def test_a_pattern_with_a_large_max_length_stays_within_the_lexers_limits(limits):
    grammar = Grammar(schema_grammar({"type": "string", "minLength": 1, **limits}), (256,))
    found, path = Matcher(LLTokenizer(TokenizerWrapper(WideVocabulary())), grammar), np.array([*b'"a://b/c"', 256])
    assert all(token in allowed_ids(found, path[:place]) for place, token in enumerate(path))
