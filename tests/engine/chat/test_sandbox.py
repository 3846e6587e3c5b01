"""A template may change its own lists, and nothing else."""

from contextlib import closing
from copy import deepcopy

import pytest

from dsd_core.errors import UnsupportedModel, UsageError
from dsd_engine.chat.sandbox import render
from dsd_engine.chat.template_process import TemplateProcess

MESSAGES = [{"role": "assistant", "content": "a", "tool_calls": [{"id": "x"}, {"id": "y"}]}]
TOOLS = [{"name": "f", "required": ["of"]}]
APPENDS = "{% set own = [] %}{% set _ = own.append(1) %}"
QUEUE = """{% set queue = namespace(ids=[]) %}{% for call in messages[0].tool_calls %}
{%- set _ = queue.ids.append(call.id) %}{% endfor %}{{ queue.ids.pop(0) }}{{ queue.ids }}{{ eos_token }}"""
LONG_PROMPT = "{% for n in range(99) %}{% set _ = own.append('a' * 10 ** 5) %}{% endfor %}{{ own | join }}"


def test_a_template_keeps_a_queue_that_starts_empty_in_each_rendering():
    assert [render(QUEUE, MESSAGES) for _ in range(2)] == ["x['y']"] * 2


def test_a_macros_default_list_starts_empty_in_each_rendering():
    template = "{% macro add(own=[]) %}{% set _ = own.append(1) %}{{ own }}{% endmacro %}{{ add() }}"
    assert [render(template, MESSAGES) for _ in range(2)] == ["[1]"] * 2


def test_a_template_changes_only_copies_of_what_it_is_given():
    template = """{% set _ = [messages[0].tool_calls.pop(), messages.append(1), tools[0].required.append(2), tools.append(3),
    extra[0].append(4)] %}{{ messages[0].tool_calls | length }}{{ messages[1] }}{{ tools[0].required }}{{ extra }}"""
    messages, tools, extra = deepcopy(MESSAGES), deepcopy(TOOLS), ([],)
    assert render(template, messages, tools=tools, extra=extra) == "11['of', 2]([4],)"
    assert (messages, tools, extra) == (MESSAGES, TOOLS, ([],))


@pytest.mark.parametrize(
    "code",
    [
        "{{ own.append.__self__.__class__.__mro__ }}",
        "{{ raise_exception.__globals__.keys() }}",
        "{{ messages[0].update(a=1) }}",
        "{% set all = [0] * 99999 %}{% for _ in range(3) %}{{ all.append(0) }}{% endfor %}",
        "{% set all = [0] * 99999 %}{% set add = all.append %}{% for _ in range(3) %}{{ add(0) }}{% endfor %}",
    ],
)
def test_a_template_that_appends_gains_nothing_else(code):
    with pytest.raises(UsageError, match=r"unsafe|not safely callable"):
        render(APPENDS + code, MESSAGES)


@pytest.mark.faults("core")
@pytest.mark.parametrize(
    ("code", "limit"),
    [
        ("{% for _ in range(9999) %}" * 3 + "{% set _ = own.append(own.pop()) %}" + "{% endfor %}" * 3, "5 s"),
        ("{% for n in range(99) %}{% set _ = own.append('a' * 10 ** 8 ~ n) %}{% endfor %}", "MiB of memory"),
        (LONG_PROMPT, "makes a prompt of"),
    ],
)
def test_a_peers_template_that_appends_keeps_to_the_limits_on_time_and_size(code, limit):
    with closing(TemplateProcess()) as process, pytest.raises(UnsupportedModel, match=limit):
        process.render(APPENDS + code, MESSAGES)
