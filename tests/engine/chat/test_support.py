"""DSD's report on a chat template's formats."""

import pytest

from dsd_engine.chat.support import chat_support, tool_support
from tests.conftest import END, build_tokenizer

TURNS = "{% for m in messages %}[{{ m.role }}]{% if m.role == 'assistant' %}HEADER{% endif %}{{ m.content }}{% endfor %}"
CHAT = TURNS + "{% if add_generation_prompt %}[assistant]{% endif %}"
CALLS = "{{ tools }}{% for m in messages %}{% for call in m.tool_calls or [] %}{% set f = call.function %}CALL{% endfor %}"


def with_template(template):
    tokenizer = build_tokenizer()
    tokenizer.chat_template = template
    return tokenizer


@pytest.mark.parametrize(
    ("header", "understood", "detail"),
    [
        ("", True, "the template has no reasoning"),
        (END, True, "the template has no reasoning"),
        ("<think>{{ m.reasoning_content }}</think>", True, "reasoning is returned apart"),
        (" to=self<|message|>{{ m.reasoning_content }}<|eom|><|start|>assistant to=user<|message|>", True, "returned apart"),
        ("<ponder>{{ m.reasoning_content }}</ponder>", False, "its reasoning tags are unknown"),
        ("{# <think> #}<ponder>{{ m.reasoning_content }}</ponder>", False, "its reasoning tags are unknown"),
        (" to=all ", False, "its answers start with 'to=all'"),
        ("{% broken %}", False, "only raw completions work"),
    ],
)
def test_a_chat_format_is_supported_if_no_markup_reaches_the_content(header, understood, detail):
    support = chat_support(with_template(CHAT.replace("HEADER", header)))
    assert support.understood is understood
    assert detail in support.detail


def test_a_model_without_a_template_has_no_formats():
    assert chat_support(with_template(None)).understood is tool_support(with_template(None)).understood is None


def test_an_unknown_call_format_differs_from_none():
    known, unknown = "[TOOL_CALLS]{{ f.name }}[ARGS]{{ f.arguments | tojson }}", "{{ f.name }}({{ f.arguments }})"
    templates = [*(CALLS.replace("CALL", call, 1) + "{% endfor %}" for call in (known, unknown)), CHAT]
    assert [tool_support(with_template(each)).understood for each in templates] == [True, False, None]
