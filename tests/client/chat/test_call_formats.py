"""Calls as each model family writes them pass the grammar and are parsed, unless calls are forbidden."""

import json
import random
from functools import cache

import numpy as np
import pytest
from tokenizers import AddedToken

from dsd_client.chat.tools.grammar import completion_grammar, no_call_grammar
from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.output.output_format import TAG, OutputFormat, tag_ids
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat import tool_formats as forms
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING, MUSE_REASONING, REASONING_TAGS
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.vocabulary import read_vocabulary
from tests.client.chat.test_calls import read
from tests.conftest import build_tokenizer
from tests.engine.grammar.masks import allowed_ids
from tests.tokenizer_families import build_sentencepiece

PROPERTIES = {"of": {"type": ["string", "integer"]}, "most": {"type": "integer"}}
TOOLS = {"count": {"type": "object", "properties": PROPERTIES, "additionalProperties": False}}
DSML = """<｜DSML｜function_calls>
<｜DSML｜invoke name="count">
<｜DSML｜parameter name="of" string="true">a</b</｜DSML｜parameter>
</｜DSML｜invoke>
<｜DSML｜invoke name="count">
<｜DSML｜parameter name="most" string="false">35</｜DSML｜parameter>
</｜DSML｜invoke>
</｜DSML｜function_calls>"""
OUTPUTS = {
    "MISTRAL": '[TOOL_CALLS]count[ARGS]{"of": "a</b"}[TOOL_CALLS]count[ARGS]{"most": 35}',
    "MISTRAL_WITH_ID": '[TOOL_CALLS]count[CALL_ID]a1B2c3D4e[ARGS]{"of": "a</b"}[TOOL_CALLS]count[ARGS]{"most": 35}',
    "MISTRAL_NEMO": '[TOOL_CALLS][{"name": "count", "arguments": {"of": "a</b"}}, '
    '{"name": "count", "arguments": {"most": 35}}]',
    "KIMI": '<|tool_calls_section_begin|><|tool_call_begin|>functions.count:9<|tool_call_argument_begin|>{"of": "a</b"}'
    '<|tool_call_end|><|tool_call_begin|>functions.count:10<|tool_call_argument_begin|>{"most": 35}<|tool_call_end|>'
    "<|tool_calls_section_end|>",
    "DSML": DSML,
    "DSML_V4": DSML.replace("function_calls", "tool_calls"),
    "DSML_V4_1": DSML.replace("function_calls", "calls").replace("｜DSML｜", "｜DSML｜ "),
    "HY3": "<tool_calls:X>\n<tool_call:X>count<tool_sep:X>\n<arg_key:X>of</arg_key:X>\n<arg_value:X>a</b</arg_value:X>\n"
    "</tool_call:X>\n<tool_call:X>count<tool_sep:X>\n<arg_key:X>most</arg_key:X>\n<arg_value:X>35</arg_value:X>\n"
    "</tool_call:X>\n</tool_calls:X>".replace(":X", ":opensource"),
    "SEED": "<seed:tool_call>\n<function=count>\n<parameter=of>a</b</parameter>\n</function>\n</seed:tool_call>\n"
    "<seed:tool_call>\n<function=count>\n<parameter=most>35</parameter>\n</function>\n</seed:tool_call>",
    "MINIMAX": '<minimax:tool_call>\n<invoke name="count">\n<parameter name="of">a</b</parameter>\n</invoke>\n'
    '<invoke name="count">\n<parameter name="most">35</parameter>\n</invoke>\n</minimax:tool_call>',
    "MINIMAX_M3": '~<tool_call>\n~<invoke name="count">~<of>a</b~</of>~</invoke>\n'
    '~<invoke name="count">~<most>35~</most>~</invoke>\n~</tool_call>'.replace("~", forms.NAMESPACE),
    "GRANITE": '<|tool_call|>[{"name": "count", "arguments": {"of": "a</b"}}, {"name": "count", "arguments": {"most": 35}}]',
    "GRANITE_3_1": '<tool_call>[{"arguments": {"of": "a</b"}, "name": "count"}, {"arguments": {"most": 35}, "name": "count"}]',
}
pytestmark = [
    pytest.mark.parametrize("tags", ["text", "added", "special"]),
    pytest.mark.parametrize("family", ["bpe", "sentencepiece"]),
]


@cache
def tokenizer_of(family, tags):
    tokenizer = build_tokenizer() if family == "bpe" else build_sentencepiece(legacy=False)
    names = set(TAG.findall(" ".join(tag for form in forms.TEMPLATES.values() for tag in form.tags)))
    if tags != "text":
        names -= {"</function>", "</parameter>", "</atem:parameter>", "</invoke>"}
        tokenizer.add_tokens([AddedToken(name, normalized=False, special=tags == "special") for name in sorted(names)])
    return tokenizer, read_vocabulary(tokenizer, len(tokenizer))


def tokens_of(tokenizer, text):
    return tokenizer.encode(tokenizer.eos_token + text, add_special_tokens=False)[1:]


def admits(family, tags, grammar, text):
    tokenizer, vocabulary = tokenizer_of(family, tags)
    matcher = Matcher(vocabulary, Grammar(grammar, (tokenizer.eos_token_id,)))
    allowed = allowed_ids(matcher, np.array(tokens_of(tokenizer, text)))
    return allowed is not None and tokenizer.eos_token_id in allowed


@pytest.mark.sampled("core")
@pytest.mark.parametrize("name", OUTPUTS)
def test_calls_pass_the_grammar_and_are_parsed(family, tags, name):
    form, output, (tokenizer, _) = OutputFormat(calls=getattr(forms, name)), OUTPUTS[name], tokenizer_of(family, tags)
    for required, before in ((True, ""), (False, ""), (False, "1 < 2.\n\n")):
        grammar = completion_grammar(form, tag_ids(tokenizer), tools=TOOLS, required=required)
        assert admits(family, tags, grammar, before + output)
        assert not admits(family, tags, grammar, before + output.replace("35", "true"))
        assert admits(family, tags, grammar, "1 < 2 <") != required
    detokenizer = Detokenizer(tokenizer, tokens_of(tokenizer, "the"), marks=form.marks(tokenizer))
    text = "".join(map(detokenizer.push, tokens_of(tokenizer, "Well.\n" + output)))
    for seed in range(10):
        said, calls = read(form.calls, text, random.Random(seed), TOOLS)
        assert said == "Well."
        assert [(tool, json.loads(values)) for tool, values in calls] == [("count", {"of": "a</b"}), ("count", {"most": 35})]


def test_dsml_distinguishes_strings_from_numbers(family, tags):
    grammar = completion_grammar(OutputFormat(calls=forms.DSML), tag_ids(tokenizer_of(family, tags)[0]), tools=TOOLS)
    for arguments in ({"of": "7"}, {"of": 7}, {"of": ""}, {}):
        call = forms.DSML.example("count", arguments)
        assert admits(family, tags, grammar, call)
        assert read(forms.DSML, call, random.Random(0), TOOLS) == ("", [("count", json.dumps(arguments))])
    assert not admits(family, tags, grammar, forms.DSML.example("count", {"most": "7"}))


@pytest.mark.parametrize("form", [forms.DSML, forms.DSML_V4_1], ids=["V3.2", "V4.1"])
def test_a_dsml_call_without_arguments_may_have_an_empty_line(family, tags, form):
    grammar = completion_grammar(OutputFormat(calls=form), tag_ids(tokenizer_of(family, tags)[0]), tools=TOOLS)
    assert admits(family, tags, grammar, form.written("count", "\n"))
    assert read(form, form.written("count", "\n"), random.Random(0), TOOLS) == ("", [("count", "{}")])


@pytest.mark.sampled("core")
def test_no_call_can_start_where_calls_are_forbidden(family, tags):
    for form in forms.TEMPLATES.values():
        if "▁" in form.tag and (family, tags) == ("sentencepiece", "text"):
            continue  # SentencePiece encodes that character as a space.
        text = {forms.GPT_OSS: GPT_OSS_REASONING.content, forms.MUSE: MUSE_REASONING.content}.get(form, "")
        grammar = no_call_grammar(OutputFormat(text=text), tag_ids(tokenizer_of(family, tags)[0]), form)
        assert admits(family, tags, grammar, text + 'Any {"a": "text"} <tool [\n')
        assert not admits(family, tags, grammar, text + "\n<tool_response>")
        assert not admits(family, tags, grammar, text + '{"name": "count"}')
        assert not admits(family, tags, grammar, ("Well.\n" if form.tag else "") + form.example("count", {}))


def test_reasoning_is_allowed_where_calls_are_forbidden(family, tags):
    grammar = no_call_grammar(OutputFormat(REASONING_TAGS["<think>"]), tag_ids(tokenizer_of(family, tags)[0]), forms.TAGGED)
    assert admits(family, tags, grammar, "<think>Hm.</think>\n\nSeven.")
