"""A model that reasons on after a forced closing tag, and then writes its own."""

from dataclasses import replace

import pytest

from dsd_client.processing.output.answer_reserve import answer_reserve
from dsd_client.processing.output.output_format import OutputFormat, ReasoningBudget
from dsd_client.processing.output.output_parser import OutputParser, reasoning_in, text_in
from dsd_client.processing.output.second_closing import MIN_HELD_TOKENS
from dsd_client.processing.results import Token
from dsd_core.speculation.events import Origin
from dsd_engine.chat.reasoning_formats import REASONING_TAGS
from dsd_engine.chat.tool_formats import TAGGED
from tests.client.chat.family_turns import SCHEMAS, model_of, summary

OPEN = OutputFormat(REASONING_TAGS["<think>"], is_thinking=True)


def output(thought, rest, closing="\n</think>", *, is_forced=True):
    """Each character is a token."""
    pieces = (thought, False), (closing, is_forced), (rest, False)
    return [Token(0, character, Origin.BONUS, is_forced=forced) for text, forced in pieces for character in text]


def whole(tokens, form=OPEN):
    parts = OutputParser(form).read_whole(tokens)
    return reasoning_in(parts), text_in(parts)


def streamed(tokens, form=OPEN):
    """Return the reasoning and the content that a stream has delivered before its end."""
    parser = OutputParser(form)
    parts = [part for token in tokens for part in parser.read([token])]
    return reasoning_in(parts), text_in(parts)


def test_what_precedes_the_second_tag_is_reasoning():
    tokens, parser = output("It", " is Ida.\n</think>\n\nIda."), OutputParser(OPEN)
    parser.read_whole(tokens)
    assert whole(tokens) == ("It\nis Ida.", "Ida.")
    assert parser.thinking_tokens == len("It\n</think> is Ida.\n</think>") - 1
    assert whole(output("", "a</think>\n\nIda.</think> </thi")) == ("a", "Ida. </thi")


@pytest.mark.parametrize(("rest", "reasoning"), [(" so.\n</think>\n\nIda.", "It\nso."), ("\n</think>\n\nIda.", "It")])
def test_a_stream_delivers_neither_the_second_tag_nor_what_precedes_it_as_content(rest, reasoning):
    assert streamed(output("It", rest)) == (reasoning, "Ida.")


@pytest.mark.parametrize("thought", ["It", "x" * 3 * MIN_HELD_TOKENS], ids=["short", "long"])
def test_a_stream_goes_on_once_no_second_tag_has_come_within_the_limit(thought):
    limit = max(MIN_HELD_TOKENS, len(thought))
    assert streamed(output(thought, "y" * (limit - 1))) == (thought, "")
    assert whole(output(thought, "y" * (limit - 1))) == (thought, "y" * (limit - 1))
    late = output(thought, "y" * (limit + 10) + "</think>z")
    assert streamed(late) == whole(late) == (thought, "y" * (limit + 10) + "z")


def test_the_hold_covers_all_of_the_reserve_and_its_margin():
    margin = 32
    for limit in range(1, 40_000, 7):
        left = min(limit, answer_reserve(limit) + margin)
        assert left <= max(MIN_HELD_TOKENS, limit - left)


def test_nothing_is_held_back_if_the_model_has_not_reasoned_and_need_not():
    assert streamed(output("", "Ida."), replace(OPEN, has_switch=True)) == ("", "Ida.")
    assert streamed(output("It", "Ida."), replace(OPEN, has_switch=True)) == ("It", "")
    switched_off = replace(OPEN, is_thinking=False, budget=ReasoningBudget(0, frozenset(), {}))
    assert streamed(output("", "Ida.", closing=""), switched_off) == ("", "Ida.")
    assert streamed(output("<think>", "Hm.</think>Ida.", is_forced=False), switched_off) == ("Hm.", "Ida.")


def test_a_spent_budget_counts_as_a_forced_tag():
    tokens = output("12345678", "9</think>Ida.", is_forced=False)
    spent, ample = (replace(OPEN, budget=ReasoningBudget(count, frozenset(), {})) for count in (8, 99))
    assert (whole(tokens, spent), whole(tokens, ample)) == (("12345678\n9", "Ida."), ("12345678", "9</think>Ida."))


def test_an_answer_may_quote_the_tag_after_its_own_closing_or_within_json():
    assert whole(output("Hm", "Write </think>.", is_forced=False)) == ("Hm", "Write </think>.")
    assert whole(output("Hm", '{"tag": "</think>"}'), replace(OPEN, is_json=True)) == ("Hm", '{"tag": "</think>"}')


def test_an_answer_may_quote_a_pair_of_tags_after_a_forced_closing():
    answer = 'Use `re.sub("<think>.*?</think>", "", text)`.'
    parser = OutputParser(OPEN)
    assert text_in([*parser.read(output("", f"\n\n{answer}")), *parser.flush()]) == answer
    assert whole(output("", f"\n\n{answer}")) == ("", answer)
    assert whole(output("It", f" is about <think>.\n</think>\n\n{answer}")) == ("It\nis about <think>.", answer)


def test_a_call_after_the_second_tag_keeps_its_arguments():
    call = '<tool_call>\n{"name": "count", "arguments": {"of": "</think>"}}\n</tool_call>'
    parts = OutputParser(replace(OPEN, calls=TAGGED), SCHEMAS).read_whole(output("It", f" is.</think>\n\n{call}"))
    assert summary(parts) == ("It\nis.", "", [("count", {"of": "</think>"})])


def test_the_header_after_the_second_tag_is_dropped_too():
    form = replace(model_of("Cohere2MoE").form(), token_ids={}, calls=None)
    closing = "<|END_THINKING|><|START_TEXT|>"
    assert whole(output("It", f" is.{closing}Ida.<|END_TEXT|>", closing), form) == ("It\nis.", "Ida.")


def test_the_grammar_of_free_text_admits_a_second_tag_and_that_of_a_required_call_does_not():
    model = model_of("LFM2.5")
    call = model.tokenizer.decode(model.completion("Hm", "", [("count", {"of": "shells"})]))
    again = model.tokens(call.replace("</think>", "</think>so.</think>"))
    assert (model.admits(again), model.admits(again, required=True)) == (True, False)
