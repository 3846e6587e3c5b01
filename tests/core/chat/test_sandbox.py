"""A template may change its own lists, with the tokenizer of every backend, and nothing else."""

from contextlib import closing
from copy import deepcopy

import pytest

from dsd_core.backends.llama_cpp.tokenizer.template_process import TemplateProcess
from dsd_core.chat.template import apply_template
from dsd_core.errors import UnsupportedModel, UsageError
from tests.conftest import build_tokenizer

MESSAGES = [{"role": "assistant", "content": "a", "tool_calls": [{"id": "x"}, {"id": "y"}]}]
TOOLS = [{"name": "f", "required": ["of"]}]
APPENDS = "{% set own = [] %}{% set _ = own.append(1) %}"


@pytest.fixture(scope="module")
def tokenizer():
    """A tokenizer of transformers, whose own sandbox refuses `append`."""
    return build_tokenizer()


def rendered(tokenizer, template, messages=MESSAGES, tools=TOOLS, **variables):
    tokenizer.chat_template = template
    return apply_template(tokenizer, messages, tools, **variables)


def test_a_template_keeps_a_queue_that_starts_empty_in_each_rendering(tokenizer):
    template = """{% set queue = namespace(ids=[]) %}{% for call in messages[0].tool_calls %}
    {%- set _ = queue.ids.append(call.id) %}{% endfor %}{{ queue.ids.pop(0) }}{{ queue.ids }}{{ eos_token }}"""
    assert [rendered(tokenizer, template) for _ in range(2)] == [f"x['y']{tokenizer.eos_token}"] * 2


def test_the_template_for_tools_is_chosen_among_several(tokenizer):
    assert rendered(tokenizer, {"default": "plain", "tool_use": APPENDS + "{{ own }}"}) == "[1]"


def test_a_template_changes_only_copies_of_what_it_is_given(tokenizer):
    template = """{% set _ = [messages[0].tool_calls.pop(), messages.append(1), tools[0].required.append(2), tools.append(3),
    extra[0].append(4)] %}{{ messages[0].tool_calls | length }}{{ messages[1] }}{{ tools[0].required }}{{ extra }}"""
    messages, tools, extra = deepcopy(MESSAGES), deepcopy(TOOLS), ([],)
    assert rendered(tokenizer, template, messages, tools, extra=extra) == "11['of', 2]([4],)"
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
def test_a_template_that_appends_gains_nothing_else(tokenizer, code):
    with pytest.raises(UsageError, match=r"unsafe|not safely callable"):
        rendered(tokenizer, APPENDS + code)


@pytest.mark.faults("core")
@pytest.mark.parametrize(
    ("code", "limit"),
    [
        ("{% for _ in range(9999) %}" * 3 + "{% set _ = own.append(own.pop()) %}" + "{% endfor %}" * 3, "5 s"),
        ("{% for n in range(99) %}{% set _ = own.append('a' * 10 ** 8 ~ n) %}{% endfor %}", "MiB of memory"),
        ("{% for n in range(99) %}{% set _ = own.append('a' * 10 ** 5) %}{% endfor %}{{ own | join }}", "makes a prompt of"),
    ],
)
def test_a_peers_template_that_appends_keeps_to_the_limits_on_time_and_size(code, limit):
    with closing(TemplateProcess()) as process, pytest.raises(UnsupportedModel, match=limit):
        process.render(APPENDS + code, MESSAGES)
