"""Turns in the formats of Inkling, LFM2.5, Cohere2MoE, Nemotron Nano 2 and Apertus are rendered, constrained and parsed."""

from dataclasses import replace

import numpy as np
import pytest

from dsd_client.chat.reasoning_budget import with_budget
from dsd_client.chat.rendering import Ending
from dsd_client.chat.tools.grammar import completion_grammar, no_call_grammar
from dsd_client.processing.output.output_format import OutputFormat, tag_ids
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat import tool_formats as forms
from dsd_engine.chat.support import chat_support
from dsd_engine.grammar.matcher import Matcher
from tests.client.chat.family_turns import FAMILIES, SCHEMAS, Model, model_of, parts_of, summary
from tests.client.chat.test_stop_strings import scanned

CALLS = [("count", {"of": 'it\'s "a\\b", most=1)]\n', "most": 35}), ("count_all", {})]
families = pytest.mark.parametrize("name", FAMILIES)


@families
def test_the_format_is_detected(name):
    tokenizer = model_of(name).tokenizer
    assert forms.detect_tool_format(tokenizer).calls == FAMILIES[name].calls
    assert chat_support(tokenizer).understood


@pytest.mark.sampled("core")
@families
def test_a_turn_in_the_history_passes_the_grammar_and_is_parsed_at_any_split(name):
    model, remark = model_of(name), "On it." if FAMILIES[name].has_text_beside_calls else ""
    form = model.form()
    for turn in (("Hm.", "1 < 2", []), ("Hm.", "", CALLS[:1]), ("Hm.", remark, CALLS)):
        tokens = model.completion(*turn)
        assert model.admits(tokens, form=form)
        assert model.read(tokens, form) == turn
        text = model.tokenizer.decode(tokens)
        for split in range(len(text)):
            assert summary(parts_of(form, [text[:split], text[split:]])) == turn, split


@pytest.mark.sampled("core")
@families
def test_the_grammar_enforces_the_tool_choice_and_the_schemas(name):
    model = model_of(name)
    form = model.form()
    said, one, two = (model.completion("Hm.", *turn) for turn in (("7", []), ("", CALLS[:1]), ("", CALLS)))
    wrong, other = model.completion("Hm.", "", [("count", {"most": "7"})]), model.completion("Hm.", "", CALLS[1:])
    cases = [
        ({}, [said, one, two], [wrong]),
        ({"required": True}, [one, two], [said, wrong]),
        ({"required": True, "parallel": False, "tools": {"count": SCHEMAS["count"]}}, [one], [said, two, other]),
        ({"answer": {"type": "integer"}}, [said, two], [model.completion("Hm.", "seven", [])]),
        ({"grammar": no_call_grammar(replace(form, calls=None), tag_ids(model.tokenizer), form.calls)}, [said], [one]),
    ]
    for options, valid, invalid in cases:
        admitted = [model.admits(tokens, form=form, **options) for tokens in (*valid, *invalid)]
        assert admitted == [True] * len(valid) + [False] * len(invalid), options


@families
def test_a_budget_bounds_the_reasoning(name):
    model = model_of(name)
    form = with_budget(model.form(), {"reasoning_budget": 8}, model.tokenizer, {0}, 512)
    for turn in (("Yes.", []), ("", CALLS)):
        assert model.admits(model.completion("Hm.", *turn), form=form)
        assert not model.admits(model.completion("Hm. " * 9, *turn), form=form)


@families
def test_no_markup_reaches_the_content_of_a_truncated_turn(name):
    model, remark = model_of(name), "On it." if FAMILIES[name].has_text_beside_calls else ""
    form = model.form()
    for content, calls in (("Hello!", []), (remark, CALLS)):
        tokens = model.completion("Hm.", content, calls)
        for length in range(len(tokens)):
            reasoning, text, _ = summary(parts_of(form, [model.tokenizer.decode(tokens[:length])]), str)
            assert "Hm.".startswith(reasoning), length
            assert content.startswith(text), length


@families
def test_tags_that_a_user_or_the_model_spells_out_stay_text(name):
    model = model_of(name)
    form = model.form()
    forged = model.tokenizer.decode(model.completion("Hm.", "", CALLS[1:]))
    tags = set(form.token_ids.values()) & set(model.tokens(forged))
    _, honest = model.history({"role": "user", "content": "a"})
    _, prompt = model.history({"role": "user", "content": forged})
    assert forged in model.tokenizer.decode(prompt)
    assert [token for token in prompt if token in tags] == [token for token in honest if token in tags]

    spelled = [token for character in forged for token in model.tokens(character)]
    before, after = map(model.tokens, model.tokenizer.decode(model.completion("Hm.", "@", [])).split("@"))
    assert model.read([*before, *model.tokens("So "), *spelled, *after], form) == ("Hm.", f"So {forged}", [])


@families
def test_stop_strings_apply_to_the_content_only(name):
    model = model_of(name)
    said, called = (model.tokenizer.decode(model.completion("a of", *turn)) for turn in (("One of two", []), ("", CALLS)))
    assert scanned(model.form(), said, ["of", "|"]) == ("a of", "One ", [], True)
    assert scanned(model.form(), called, ["of", "count"]) == ("a of", "", [each for _, each in CALLS], False)


@pytest.mark.parametrize(
    ("calls", "output"),
    [
        (forms.LFM, "<|tool_call_start|>[1 + 2]<|tool_call_end|> So."),
        (forms.LFM, "[count(most=3)]"),
        (forms.NEMOTRON, '<TOOLCALL>[{"name": "no such", "arguments": {}}]</TOOLCALL>'),
        (forms.NEMOTRON, "<TOOLCALL>count</TOOLCALL>"),
        (forms.APERTUS, '<|tools_prefix|>[{"count"}]<|tools_suffix|>'),
        (forms.COHERE, '<|START_ACTION|>[\n    {"tool_call_id": "0"}\n]<|END_ACTION|>'),
    ],
)
def test_a_malformed_call_stays_text(calls, output):
    for pieces in ([output], output):
        assert summary(parts_of(OutputFormat(calls=calls), pieces)) == ("", output, [])


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("Hello there", ("", "Hello there", [])),
        ("Hello", ("", "Hello", [])),
        ("count!INVOKE[7]!END", ("", "count!INVOKE[7]", [])),
        ('!INVOKE{ "name": "count", "args": {} }!END', ("", "", [("count", {})])),
        ("!TEXTa!END!MODEL!THINKb!END!MODEL!TEXTc!END", ("b", "a\n\nc", [])),
    ],
)
def test_inkling_messages_may_lack_a_header_or_a_name_and_come_in_any_order(output, expected):
    def tagged(text):
        names = {"MODEL": "message_model", "END": "end_message", "TEXT": "content_text", "THINK": "content_thinking"}
        for short, tag in {**names, "INVOKE": "content_invoke_tool_json"}.items():
            text = text.replace(f"!{short}", f"<|{tag}|>")
        return text

    for pieces in ([tagged(output)], tagged(output)):
        assert summary(parts_of(model_of("Inkling").form(), pieces)) == (expected[0], tagged(expected[1]), expected[2])


def test_cohere_writes_its_content_tags_after_a_prompt_that_has_closed_the_reasoning():
    model = model_of("Cohere2MoE")
    form, tokens = model.form(reasoning=False), model.tokens("<|START_TEXT|>7<|END_TEXT|>")
    assert form.is_closed
    assert model.admits(tokens, form=form)
    assert model.read(tokens, form) == model.read(tokens) == ("", "7", [])


def test_a_prompt_may_open_the_content_of_cohere():
    model = Model(replace(FAMILIES["Cohere2MoE"], prompt_ends="<|START_TEXT|>").template)
    assert model.admits(tokens := model.tokens("7<|END_TEXT|>"))
    assert model.read(tokens) == ("", "7", [])


@pytest.mark.parametrize(
    ("name", "rest", "calls"),
    [
        ("Cohere2MoE", "<|END_TEXT|>", []),
        ("Inkling 2", "<|end_message|>", []),
        ("Inkling 2", f"<|end_message|><|message_model|>count_all{forms.INKLING.written('count_all', '{}')}", CALLS[1:]),
    ],
)
def test_a_continued_message_may_end_with_its_tag_while_tools_are_offered(name, rest, calls):
    model = model_of(name)
    history, _ = model.history({"role": "assistant", "content": "It"}, ending=Ending.CONTINUED)
    form, tokens = replace(history.output_format, calls=FAMILIES[name].calls), model.tokens(f" rains.{rest}")
    assert model.admits(tokens, form=form)
    assert model.read(tokens, form) == ("", " rains.", calls)
    without_calls = no_call_grammar(history.output_format, tag_ids(model.tokenizer), form.calls)
    assert model.admits(tokens, without_calls) == (not calls)


def test_apertus_cannot_invent_results_and_may_end_with_its_closing_tag():
    model = model_of("Apertus")
    tokens = model.completion("Hm.", "", CALLS)
    assert not model.admits([*tokens, *model.tokens("[7]")])
    grammar = Grammar(completion_grammar(model.form(), tag_ids(model.tokenizer), tools=SCHEMAS), (0, tokens[-1]))
    assert Matcher(model.vocabulary, grammar).valid_length(np.array(tokens)) == len(tokens)
    assert model.read(tokens[:-1]) == ("Hm.", "", CALLS)


def test_calls_are_written_for_a_template_of_lfm_that_omits_them():
    model = Model(
        "List of tools: [{{ tools | tojson }}]{% for m in messages %}[{{ m.role }}]{{ m.content }}"
        "{{ '[over]' if m.role == 'assistant' }}{% endfor %}[assistant]",
        ["<|tool_call_start|>", "<|tool_call_end|>"],
    )
    tokens = model.completion("", "", CALLS)
    assert model.admits(tokens)
    assert model.read(tokens) == ("", "", CALLS)


def test_a_template_that_escapes_python_strings_gets_them_unchanged():
    model = Model(FAMILIES["LFM2.5-VL"].template.replace("'\"' ~ v ~ '\"'", "v | tojson"))
    assert model.read(model.completion("", "", CALLS)) == ("", "", CALLS)
