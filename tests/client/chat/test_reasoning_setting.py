"""A reasoning setting: how it is typed, what a model offers for it, and how a request overrides it."""

import random
from contextlib import suppress

import pytest

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.reasoning_budget import with_budget
from dsd_client.chat.reasoning_setting import WORDS, parse_setting, reasoning_offer, with_default
from dsd_client.cli.commands.chat.reasoning import describe_reasoning, missing_answer_notice
from dsd_client.processing.reasoning_effort import reasoning_variables
from dsd_core.errors import UsageError
from tests.client.chat.reasoning_templates import ALWAYS, ANY_EFFORT, PLAIN, SWITCHED, THREE_EFFORTS, UNKNOWN_TAGS
from tests.client.chat.test_templates import target_with


def prepared(template, setting, asked):
    """Return the prompt of a question, and the enforced budget."""
    target = target_with(template)
    variables = with_default(target.tokenizer, asked, setting)
    history = ChatHistory(target, messages=[{"role": "user", "content": "Hi"}], variables=variables)
    prompt = target.tokenizer.decode(history.whole_prompt())
    budget = with_budget(history.output_format, variables, target.tokenizer, (), 512).budget
    return prompt, budget and budget.tokens


@pytest.mark.parametrize(
    ("typed", "saved"), [(" Low ", "low"), ("none", "off"), ("0", "off"), ("on", "on"), ("2,048", "2048"), ("2K", "2048")]
)
def test_a_setting_is_saved_in_one_form(typed, saved):
    assert parse_setting(typed) == saved


@pytest.mark.parametrize("typed", ["", "lots", "-1", "1.5", "²", "9" * 5000, "low high"], ids=lambda typed: typed[:9])
def test_anything_else_is_refused_with_what_to_write(typed):
    with pytest.raises(UsageError, match="write off, on, minimal, low"):
        parse_setting(typed)


def test_whatever_is_accepted_can_be_read_again():
    rng, pieces = random.Random(1), [*WORDS, *"0019,.kK -", "٣"]
    for _ in range(2000):
        with suppress(UsageError):
            saved = parse_setting("".join(rng.choices(pieces, k=rng.randint(1, 4))))
            assert saved in WORDS or int(saved) > 0
            assert saved == parse_setting(saved)


@pytest.mark.parametrize(
    ("template", "choices", "default", "takes_budget"),
    [
        (THREE_EFFORTS, ("off", "low", "medium", "xhigh"), "xhigh", True),
        (SWITCHED, ("off", "on"), "on", True),
        (ANY_EFFORT, ("low", "medium", "high"), "medium", True),
        (ALWAYS, (), None, True),
        (UNKNOWN_TAGS, (), None, False),
        (PLAIN, (), None, False),
    ],
    ids=["three efforts", "switch", "any effort", "always", "unknown tags", "plain"],
)
def test_only_what_the_template_knows_is_offered(template, choices, default, takes_budget):
    offer = reasoning_offer(target_with(template).tokenizer)
    assert (offer.choices, offer.choice_for(None), offer.takes_budget) == (choices, default, takes_budget)


@pytest.mark.parametrize(
    ("setting", "asked", "effort", "budget"),
    [
        (None, {}, "xhigh", None),
        ("low", {}, "low", None),
        ("high", {}, "xhigh", None),
        ("off", {}, None, None),
        ("100", {}, "xhigh", 100),
        ("low", reasoning_variables(True, "medium"), "medium", None),
        ("low", reasoning_variables(False, None), None, None),
        ("low", reasoning_variables(True, None), "low", None),
        ("low", reasoning_variables(None, None, 50), "low", 50),
        ("off", reasoning_variables(True, None), "xhigh", None),
        ("off", {"reasoning_effort": "low"}, "low", None),
        ("off", reasoning_variables(None, None, 50), "xhigh", 50),
        ("100", reasoning_variables(True, None, 200), "xhigh", 200),
        ("100", reasoning_variables(True, "low"), "low", None),
    ],
)
def test_a_default_fills_in_what_a_request_leaves_open(setting, asked, effort, budget):
    expected = f"Effort: {effort}.[user]Hi[assistant]<think>" if effort else "[user]Hi[assistant]<think></think>"
    assert prepared(THREE_EFFORTS, setting, asked) == (expected, budget)


def test_off_is_enforced_without_a_switch_as_in_the_api():
    assert prepared(ANY_EFFORT, "off", {}) == ("Effort: low.[user]Hi[assistant]<think>", 0)


@pytest.mark.parametrize("template", [UNKNOWN_TAGS, PLAIN], ids=["unknown tags", "plain"])
def test_a_default_that_the_model_cannot_obey_fails_no_request(template):
    assert {prepared(template, setting, {}) for setting in (*WORDS, "100")} == {prepared(template, None, {})}


@pytest.mark.parametrize(
    ("template", "setting", "said"),
    [
        (THREE_EFFORTS, None, "xhigh, the model's default. /think takes default, off, low, medium, xhigh or a number of"),
        (THREE_EFFORTS, "high", "is xhigh, the nearest to high that this model has."),
        (THREE_EFFORTS, "2000", "is limited to 2,000 tokens."),
        (SWITCHED, "low", "is on, the nearest to low that this model has. /think takes default, off, on or"),
        (ANY_EFFORT, "off", "is cut off, which this model was not trained for. /think takes default, low,"),
        (PLAIN, "low", "This model has no reasoning to control."),
    ],
    ids=["default", "nearest", "budget", "switch", "no switch", "plain"],
)
def test_the_chat_says_what_a_setting_comes_to(template, setting, said):
    assert said in describe_reasoning(target_with(template).tokenizer, setting)


def test_the_chat_explains_a_turn_that_has_only_reasoning():
    reply = {"content": "\n", "reasoning_content": "Hm."}
    assert "raise --max-new-tokens" in missing_answer_notice(reply, is_cut=True)
    assert "ended its turn without an answer" in missing_answer_notice(reply, is_cut=False)
    assert missing_answer_notice(reply | {"content": "Yes."}, is_cut=False) is None
