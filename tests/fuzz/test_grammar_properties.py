"""Constrained decoding admits only valid output, and all valid output.

An independent validator checks this for every call format and both tokenizer families.
"""

import json
import math
import random

import jsonschema_rs
import numpy as np
import pytest

from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.output.output_format import OutputFormat, tag_ids
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat import tool_formats as formats
from dsd_engine.chat.python_calls import Pythonic
from dsd_engine.chat.tool_formats import QUOTE, TEMPLATES, Braced, Keyed, Nested
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import is_valid
from tests.client.chat.test_call_formats import tokenizer_of, tokens_of
from tests.client.chat.test_calls import read
from tests.engine.grammar.masks import allowed_ids
from tests.fuzz.examples import example
from tests.scale import count

pytestmark = pytest.mark.scaled("grammars")

FORMS = list(dict.fromkeys(TEMPLATES.values()))
MAX_TOKENS = 500
families = pytest.mark.parametrize("family", ["bpe", "sentencepiece"])


class Constrained:
    """A call to the tool "go" in a call format, or with None a structured output."""

    def __init__(self, schema, form=None, family="bpe", tags="special", required=True):
        family = "bpe" if form and "▁" in form.tag else family  # SentencePiece reads that character as a space.
        self.tokenizer, vocabulary = tokenizer_of(family, tags)
        self.form, self.end = form, self.tokenizer.eos_token_id
        tools, answer = ({"go": schema}, None) if form else ({}, schema)
        self.structure = OutputStructure(OutputFormat(calls=form), tools, answer)
        options = {"tools": tools, "answer": answer, "required": bool(form) and required, "parallel": False}
        grammar = completion_grammar(self.structure.form, tag_ids(self.tokenizer), **options)
        self.matcher = Matcher(vocabulary, Grammar(grammar, (self.end,)))

    def admits(self, text):
        path = np.array([*tokens_of(self.tokenizer, text), self.end])
        return self.matcher.valid_length(path) == len(path)

    def parsed(self, text):
        if self.form:
            _, [(_, text)] = read(self.form, text, random.Random(0), self.structure.tools)
        return json.loads(text)

    def random_output(self, chance):
        """Sample tokens from the masks, with a taste for closing what is open. Return None at the token limit."""
        keyed = self.form.arguments if self.form and isinstance(self.form.arguments, Keyed) else None
        endings = [*'"]}:', QUOTE, *([keyed.named, keyed.closes, self.form.closes] if keyed else [])]
        endings += "'=)" if self.form and isinstance(self.form.arguments, Pythonic) else ""
        endings, path = [tokens_of(self.tokenizer, ending) for ending in endings], []
        while self.end not in (allowed := allowed_ids(self.matcher, np.array(path, np.int64))):
            closed = path + chance.choice(endings)
            closes = closed[len(path)] in allowed and self.matcher.valid_length(np.array(closed)) == len(closed)
            path = closed if closes else [*path, int(allowed[chance.randrange(len(allowed))])]
            if len(path) > MAX_TOKENS:
                return None
        text = Detokenizer(self.tokenizer, tokens_of(self.tokenizer, "the"), marks=self.structure.form.marks(self.tokenizer))
        return "".join(map(text.push, path)) + text.flush()


def written_call(form, arguments, chance):
    """Write a call as an unconstrained model might: members in their given order, JSON in one of the usual styles."""
    if isinstance(form.arguments, Keyed | Pythonic):
        return form.example("go", arguments)
    if isinstance(form.arguments, Nested):
        return form.example("go", with_nulls_spelled(arguments))
    if isinstance(form.arguments, Braced):
        return form.written("go", braced(arguments))
    style = chance.choice([{}, {"separators": (",", ":")}, {"indent": 2}])
    return form.written("go", json.dumps(arguments, ensure_ascii=chance.random() < 0.3, **style))


def with_nulls_spelled(value):
    """MiniMax M3's template leaves null members out and writes null items like "", so only a spelled null is unambiguous."""
    if isinstance(value, dict):
        return {name: with_nulls_spelled(member) for name, member in value.items()}
    if isinstance(value, list):
        return list(map(with_nulls_spelled, value))
    return "null" if value is None else value


def braced(value):
    if isinstance(value, dict):
        return "{" + ",".join(f"{name}:{braced(member)}" for name, member in value.items()) + "}"
    return f"[{','.join(map(braced, value))}]" if isinstance(value, list) else Braced().written(value)


@families
def test_a_finished_output_validates_or_fails_loudly(family):
    forms, finished, runs = [*FORMS, *[None] * 5], 0, count(24, 200, 4000)
    for seed in range(runs):
        chance = random.Random(f"{family} {seed}")
        schema, _ = example(chance)
        constrained = Constrained(schema, forms[seed % len(forms)], family, chance.choice(["text", "special"]))
        if (text := constrained.random_output(chance)) is None:
            continue
        try:
            constrained.structure.validate(text)
        except UsageError:  # Only a tag spelled out inside a value gets past the grammar.
            assert constrained.form.arguments, (seed, text)
            continue
        assert jsonschema_rs.is_valid(schema, constrained.parsed(text)), (seed, text)
        finished += 1
    print(f"{finished} of {runs} outputs finished and validated")
    assert finished > runs * 0.8


@families
def test_a_valid_call_keeps_its_values(family):
    for seed in range(count(2, 15, 300) * len(FORMS)):
        chance, form = random.Random(f"{family} {seed}"), FORMS[seed % len(FORMS)]
        schema, arguments = example(chance)
        jsonschema_rs.validate(schema, arguments)
        constrained = Constrained(schema, form, family, chance.choice(["text", "special"]), required=chance.random() < 0.5)
        text = written_call(form, arguments, chance)
        assert constrained.admits(text), (seed, text)
        assert json.dumps(constrained.parsed(text)) == json.dumps(arguments), seed
        constrained.structure.validate(text)


def damaged(value, chance):
    if not (isinstance(value, dict) and value) or chance.random() < 0.1:
        return chance.choice([None, True, 4, 1, 0.3, "", "abcde", [], [None] * 4, {"y": 1}])
    name = chance.choice([*value, "other"])
    rest = {key: member for key, member in value.items() if key != name}
    return rest if chance.random() < 0.3 else {**rest, name: damaged(value.get(name), chance)}


def test_grammar_and_final_check_both_reject_invalid_values():
    rejected, runs = 0, count(15, 150, 3000)
    for seed in range(runs):
        chance = random.Random(seed)
        schema, arguments = example(chance)
        constrained = Constrained(schema, formats.TAGGED)
        for value in (damaged(arguments, chance) for _ in range(6)):
            if not jsonschema_rs.is_valid(schema, value):
                assert not constrained.admits(constrained.form.example("go", value)), (seed, value)
                assert not is_valid(value, schema), (seed, value)
                rejected += 1
    assert rejected > runs


def test_a_number_is_admitted_exactly_if_it_is_in_range():
    for seed in range(count(20, 300, 3000)):
        chance = random.Random(seed)
        scales = [chance.choice([0, 0, 0, 1, -2, -9, 9, 30, -300, 300]) for _ in range(6)]
        points = [float(f"{round(chance.uniform(-99, 99), chance.choice([0, 1, 15]))}e{scale}") for scale in scales]
        is_integer = chance.random() < 0.3
        points = sorted({0, 5, 99, *(int(point) for point in points if abs(point) < 1e19)} if is_integer else {0.0, *points})
        low, _, high = sorted(chance.sample(points, 3))
        bounds = {chance.choice(["minimum", "exclusiveMinimum", "x-none"]): low}
        bounds[chance.choice(["maximum", "exclusiveMaximum", "x-none"])] = high
        schema = {"properties": {"v": {"type": "integer" if is_integer else "number", **bounds}}}
        constrained = Constrained(schema, formats.WHOLE)
        near = [point + side if is_integer else math.nextafter(point, side * math.inf) for point in points for side in (-1, 1)]
        for value in ({"v": number} for number in (*points, *near)):
            admitted = constrained.admits(constrained.form.example("go", value))
            assert admitted == jsonschema_rs.is_valid(schema, value), (schema, value)
