"""A matcher's results depend only on the path, whichever branches of a token tree it has visited before."""

import json
import random
from dataclasses import replace
from functools import cache

import numpy as np
import pytest
from tokenizers import AddedToken

from dsd_client.chat.reasoning_budget import with_budget
from dsd_client.chat.tools.grammar import completion_grammar, no_call_grammar
from dsd_client.processing.output.output_format import TAG, OutputFormat, tag_ids
from dsd_client.processing.reasoning_effort import BUDGET
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat import tool_formats as formats
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING, INKLING_REASONING, REASONING_TAGS
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import schema_grammar
from dsd_engine.grammar.vocabulary import read_vocabulary
from tests.conftest import build_tokenizer
from tests.engine.grammar.masks import allowed_ids
from tests.fuzz.examples import LEAVES, TREE, example
from tests.scale import count
from tests.tokenizer_families import build_sentencepiece

pytestmark = pytest.mark.scaled("grammars")

CALL_FORMATS = list(dict.fromkeys(formats.TEMPLATES.values()))
THOUGHTS = list(dict.fromkeys(REASONING_TAGS.values()))
OWN_CALLS = {GPT_OSS_REASONING: formats.GPT_OSS, INKLING_REASONING: formats.INKLING}
STEPS = 150
MAX_SIBLINGS = 4
CHAIN_TOKENS = 8


@cache
def tokenizer_of(family, tags):
    """Return a tokenizer whose tags of reasoning and calls are "text", "added" or "special" tokens, and its vocabulary."""
    tokenizer = build_tokenizer() if family == "bpe" else build_sentencepiece(legacy=False)
    forms = [OutputFormat(calls=calls) for calls in CALL_FORMATS] + [OutputFormat(each, text=each.content) for each in THOUGHTS]
    names = {name for form in forms for tag in form.tags for name in TAG.findall(tag)}
    if tags != "text":
        names -= {"</function>", "</parameter>", "</atem:parameter>", "</invoke>"}
        tokenizer.add_tokens([AddedToken(name, normalized=False, special=tags == "special") for name in sorted(names)])
    return tokenizer, read_vocabulary(tokenizer, len(tokenizer))


def random_schema(chance):
    """Return a schema. Half of them have optional members of different types, whose names are siblings in the token tree."""
    if chance.random() < 0.5:
        return example(chance)[0]
    members = {name: chance.choice(LEAVES)[0] for name in ("n", "m", "unit")}
    return {"type": "object", "properties": members, "additionalProperties": False, "$defs": {"Tree": TREE}}


def random_form(chance, tokenizer):
    thoughts = chance.choice(THOUGHTS)
    calls = OWN_CALLS.get(thoughts) or chance.choice(CALL_FORMATS)
    form = OutputFormat(thoughts, chance.random() < 0.5, thoughts.content, calls)
    if chance.random() < 0.5:
        return form
    return with_budget(form, {BUDGET: chance.randint(1, 5)}, tokenizer, [tokenizer.eos_token_id], context=100)


def of_schema(chance, tokenizer, number):
    return schema_grammar(random_schema(chance))


def of_call(chance, tokenizer, number):
    form = OutputFormat(calls=CALL_FORMATS[number % len(CALL_FORMATS)])
    tools = {"go": random_schema(chance), "do": random_schema(chance)}
    return completion_grammar(form, tag_ids(tokenizer), tools=tools, required=True)


def of_turn(chance, tokenizer, number):
    """Reasoning, with or without a budget, and then free text, calls or a structured output."""
    form, answer = random_form(chance, tokenizer), chance.choice([None, random_schema(chance)])
    tools = chance.choice([None, {"go": random_schema(chance), "do": random_schema(chance)}])
    options = {"tools": tools, "answer": answer, "required": bool(tools) and chance.random() < 0.5}
    return completion_grammar(form, tag_ids(tokenizer), **options)


def of_forbidden_calls(chance, tokenizer, number):
    form = random_form(chance, tokenizer)
    return no_call_grammar(replace(form, calls=None), tag_ids(tokenizer), form.calls)


def of_caller(chance, tokenizer, number):
    """A caller's own grammar, in which one terminal follows two others and precedes two more."""
    rules = 'start: (A GAP /[0-9]+/ ";" | B GAP /[a-z]+/ ",")+\nA: "a"\nB: "b"\nGAP: /:[ ]?/'
    schema = {"properties": {"a": {"type": "integer"}, "b": {"type": "string", "maxLength": 2}}, "type": "object"}
    return json.dumps({"grammars": [[{"lark_grammar": rules}, {"json_schema": schema}][number % 2]]})


def results(matcher, path, tokens):
    """Return a function for each of the matcher's results at `path`."""
    place = np.array(path, np.int64)
    return {
        "mask": lambda: None if (mask := matcher.mask(place)) is None else mask.tobytes(),
        "allows": lambda: [matcher.allows(place, token) for token in tokens],
        "forced": lambda: list(matcher.forced(place)),
        "likely": lambda: matcher.likely(place),
        "valid_length": lambda: matcher.valid_length(place),
    }


def next_tokens(matcher, path, chance, closers):
    """Return a few tokens that the mask allows after `path`. Tokens that close a part come first, or text would never end."""
    allowed = allowed_ids(matcher, np.array(path, np.int64))
    allowed = [] if allowed is None else allowed.tolist()
    closing = [token for token in allowed if token in closers]
    choices = closing if closing and len(allowed) > 50 and chance.random() < 0.7 else allowed
    return chance.sample(choices, min(len(choices), MAX_SIBLINGS))


def random_visits(matcher, chance, closers, width):
    """Yield the paths of a growing token tree as a stage meets them: level by level, until one branch is committed."""
    level = [[]]
    while True:
        yield from level
        children = [[[*path, token] for token in next_tokens(matcher, path, chance, closers)] for path in level]
        if chance.random() < 0.3:
            yield [*chance.choice(level), chance.randrange(width)]
        if len(level) == 1 or chance.random() < 1 / CHAIN_TOKENS:
            level = chance.choice(children)
        else:
            level = [family[0] for family in children if family]
        level = level or [[]]


@pytest.mark.parametrize("kind", [of_schema, of_call, of_turn, of_forbidden_calls, of_caller], ids=lambda kind: kind.__name__)
def test_each_result_in_a_random_tree_equals_that_of_a_fresh_matcher(kind):
    for number in range(count(1, 2 * len(CALL_FORMATS), 600)):
        chance = random.Random(f"{kind.__name__} {number}")
        family, tags = chance.choice(["bpe", "sentencepiece"]), chance.choice(["text", "added", "special"])
        tokenizer, vocabulary = tokenizer_of(family, tags)
        start = Matcher(vocabulary, Grammar(kind(chance, tokenizer, number), (tokenizer.eos_token_id,)))
        closers = {*tag_ids(tokenizer).values(), *tokenizer.convert_tokens_to_ids(list('"]}:,<'))}
        used, visits = start.copy(), random_visits(start.copy(), chance, closers, len(tokenizer))
        for _, path in zip(range(STEPS), visits, strict=False):
            tokens = [tokenizer.eos_token_id, *chance.sample(sorted(closers), 3), *chance.sample(range(len(tokenizer)), 3)]
            asked = results(used, path, tokens)
            for name in chance.choice([["mask"], chance.sample(list(asked), len(asked))]):
                assert asked[name]() == results(start.copy(), path, tokens)[name](), (number, name, tokenizer.decode(path))
