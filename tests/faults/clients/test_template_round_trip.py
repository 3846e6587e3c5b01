"""Every call that a published template renders passes its grammar and parses back unchanged."""

import json
import random
from dataclasses import replace

import numpy as np
import pytest

from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.output.output_format import detect_reasoning_format, tag_ids
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.sdk.chat_answer import ChatAnswer
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat.template import apply_template
from dsd_engine.chat.tool_formats import detect_tool_format
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.vocabulary import read_vocabulary
from tests.faults.clients.families import FAMILIES
from tests.faults.clients.published_templates import LLAMA_CPP, TRL, published_templates
from tests.scale import count

pytestmark = pytest.mark.faults("agents")

SEEDS = count(20, 20, 60)
WORDS = ["a", " ", "\n", "\t", '"', "\\", "<b>", "</", "{", "]", ",", ":", "é", "🙂", "7", "true", "None", "%", "'", "&"]


def example(chance, depth, has_nulls):
    """Return a schema and a value of it. No string that may be null spells a null, which no unquoted format could tell."""
    nested = ["array", "object"] if depth > 0 else []
    kind = chance.choice(["string", "string", "integer", "number", "boolean", "optional", *nested])
    match kind:
        case "array":
            schema, value = example(chance, depth - 1, has_nulls)
            return {"type": "array", "items": schema}, [value] * chance.randrange(3)
        case "object":
            return arguments(chance, depth - 1, has_nulls)
        case "optional":
            other, value = chance.choice([("string", "Nonesuch"), ("integer", 3), ("boolean", False)])
            return {"anyOf": [{"type": other}, {"type": "null"}]}, chance.choice([value, None] if has_nulls else [value])
    text = "".join(chance.choices(WORDS, k=chance.randrange(6)))
    number = chance.choice([-0.5, 2.25, 1e-7, 3e20])
    values = {"string": text, "integer": chance.randint(-99, 99), "number": number, "boolean": chance.random() < 0.5}
    return {"type": kind}, values[kind]


def arguments(chance, depth, has_nulls):
    names = chance.sample(["path", "item", "old_text", "-n", "type", "Zone"], chance.randrange(4))
    members = {name: example(chance, depth, has_nulls) for name in names}
    properties = {name: {**schema, "description": "Any."} for name, (schema, _) in members.items()}
    schema = {"type": "object", "properties": properties, "required": names[:1]}
    return schema, {name: members[name][1] for name in chance.sample(names, len(names))}


@pytest.mark.parametrize("name", [name for name in FAMILIES if name != "smollm2"])  # Its template renders no calls.
def test_a_rendered_call_passes_the_grammar_and_parses_back(pytestconfig, name):
    sources = published_templates(TRL, pytestconfig.cache) | published_templates(LLAMA_CPP, pytestconfig.cache)
    tokenizer = FAMILIES[name].tokenizer(sources)
    vocabulary, end = read_vocabulary(tokenizer, len(tokenizer)), tokenizer.eos_token_id
    for seed in range(SEEDS):
        chance = random.Random(f"{name} {seed}")
        schema, values = arguments(chance, 2, has_nulls=name != "minimax-m3")  # Its template leaves nulls out.
        tools = [{"type": "function", "function": {"name": "go", "description": "Goes.", "parameters": schema}}]
        call = {"id": "a", "type": "function", "function": {"name": "go", "arguments": values}}
        turns = [{"role": "user", "content": "Hi"}, {"role": "assistant", "reasoning_content": "Hm.", "tool_calls": [call]}]
        turns[1]["content"] = ""
        prompt = apply_template(tokenizer, turns[:1], tools, add_generation_prompt=True, enable_thinking=True)
        whole = apply_template(tokenizer, turns, tools, enable_thinking=True)
        assert whole.startswith(prompt)
        output = whole.removeprefix(prompt).partition(FAMILIES[name].end)[0]
        tokens = tokenizer.encode(output, add_special_tokens=False)

        form = replace(detect_reasoning_format(tokenizer).after(prompt), calls=detect_tool_format(tokenizer).calls)
        grammar = completion_grammar(form, tag_ids(tokenizer), tools={"go": schema}, required=chance.random() < 0.3)
        valid = Matcher(vocabulary, Grammar(grammar, (end,))).valid_length(np.array([*tokens, end]))
        assert valid == len(tokens) + 1, (seed, output, tokenizer.decode(tokens[valid:]))

        text, parser = Detokenizer(tokenizer, [end], marks=form.marks(tokenizer)), OutputParser(form, {"go": schema})
        parts = []
        for token in tokens:
            parser.note(token)
            parts += parser.push(text.push(token))
        answer = ChatAnswer().with_parts([*parts, *parser.flush()])
        read = [json.dumps(json.loads(call.arguments), sort_keys=True) for call in answer.calls]
        assert (answer.text, read) == ("", [json.dumps(values, sort_keys=True)]), (seed, output)
