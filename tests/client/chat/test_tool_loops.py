"""An agent's tool loop hits the prefix cache and keeps its reasoning, under small templates that behave like each family's."""

import pytest

from dsd_client.chat.rendering import Ending, render_chat
from dsd_core.errors import UsageError
from tests.client.chat.test_rendering import LATER_SYSTEM, TEMPLATES, TOOLS, WithTemplate, calling, rendered, template, turns
from tests.client.chat.tool_loops import check_tool_loop


def reasons_after_last(*roles, **options):
    """Return a template that keeps only the reasoning after the last message of one of `roles`."""
    last = "{% set q = namespace(at=0) %}{% for m in messages %}"
    last += f"{{% if m.role in {list(roles)} %}}{{% set q.at = loop.index %}}{{% endif %}}{{% endfor %}}"
    return last + template(**options).replace("{{ m.thinking }}", "{{ m.thinking if loop.index > q.at }}")


def takes_efforts(*levels):
    is_refused = f"reasoning_effort is defined and reasoning_effort not in {list(levels)}"
    return "{% if " + is_refused + " %}{{ raise_exception('effort') }}{% endif %}{{ reasoning_effort }}"


SYSTEM = "{% for s in messages if s.role == 'system' %}{{ s.content }}{% endfor %}"
COUNTS_SYSTEM = "{% for m in messages[1:] if m.role != 'tool' and not m.tool_calls %}"
COUNTS_SYSTEM += "{% if (m.role == 'user') != loop.index0 is even %}{{ raise_exception('alternate') }}{% endif %}{% endfor %}"
FAMILIES = {
    "Qwen3": reasons_after_last("user"),
    "Qwen3.5": reasons_after_last("user", refuses=LATER_SYSTEM),
    "Qwen3.8": takes_efforts("low", "medium", "xhigh") + template(LATER_SYSTEM),
    "system as a question": reasons_after_last("user", "system"),
    "DeepSeek V4": SYSTEM + reasons_after_last("user", shows="m.role != 'system'"),
    "gpt-oss": TEMPLATES["first call only"].replace("{% if true %}", f"{{% if not {LATER_SYSTEM} %}}"),
    "Mistral Nemo": TOOLS + template(shows="m.role != 'system'", tools="") + SYSTEM,
    "Mistral Small": COUNTS_SYSTEM + TEMPLATES["short ids"],
    "DeepSeek R1": template(calls="([] if m.content else m.tool_calls or [])"),
    "Gemma 2": TEMPLATES["no system, no tools"],
}


@pytest.mark.sampled("core")
@pytest.mark.parametrize("family", FAMILIES)
def test_each_step_starts_with_the_prompt_of_the_step_before(family):
    tokenizer = WithTemplate(FAMILIES[family])
    for seed in range(2):
        check_tool_loop(tokenizer, f"{family} {seed}")


@pytest.mark.parametrize(
    ("family", "role", "text", "expected"),
    [
        ("Qwen3", "system", "R", "[system]R"),
        ("Qwen3.5", "system", "R", "\n\n<system-reminder>\nR\n</system-reminder>"),
        ("Qwen3", "user", "<system-reminder>R</system-reminder>\n", "\n\n<system-reminder>R</system-reminder>"),
        ("Qwen3", "user", "<system-reminder><total_tokens>9 tokens left</total_tokens></system-reminder>", ""),
    ],
)
def test_a_reminder_after_a_result_keeps_the_reasoning(family, role, text, expected):
    prompt = rendered(FAMILIES[family], [*calling("f", reasoning_content="Hm."), {"role": role, "content": text}])
    assert prompt == "[user]U[assistant]Hm.[TOOL_CALLS]f[ARGS]{}[tool]F" + expected


def test_user_text_between_reminders_stays_a_user_turn():
    text = "<system-reminder>R</system-reminder>Explain <total_tokens>9</total_tokens>.<system-reminder>S</system-reminder>"
    assert rendered(FAMILIES["Qwen3"], [*calling("f"), {"role": "user", "content": text}]).endswith(f"[tool]F[user]{text}")


def test_a_template_that_needs_a_list_of_tools_gets_an_empty_one():
    assert rendered(template(tools="{% for tool in tools %}{{ tool }}{% endfor %}"), turns("U")) == "[user]U"


def test_a_template_that_reorders_messages_is_accepted():
    assert rendered("{% for m in messages | reverse %}{{ m.content }}{% endfor %}", turns("U1", "A", "U2")) == "U2AU1"


def effort_of(source, effort):
    tokenizer = WithTemplate(source + "{{ messages[0].content }}")
    return render_chat(tokenizer, turns("U"), (), {"reasoning_effort": effort}, Ending.CLOSED)


@pytest.mark.parametrize(
    ("levels", "expected"),
    [
        (("low", "medium", "xhigh"), {"none": "low", "medium": "medium", "high": "xhigh", "max": "xhigh"}),
        (("none", "high"), {"none": "none", "low": "high", "medium": "high", "max": "high"}),
        (("no_think", "low", "high"), {"none": "no_think", "minimal": "low", "medium": "high"}),
        (("deep",), {"high": "", "deep": "deep"}),
    ],
)
def test_a_refused_effort_becomes_the_nearest_level_or_none(levels, expected):
    assert {effort: effort_of(takes_efforts(*levels), effort).removesuffix("U") for effort in expected} == expected


def test_an_unknown_reasoning_effort_is_refused():
    with pytest.raises(UsageError, match="effort"):
        effort_of(takes_efforts("low"), "hihg")
