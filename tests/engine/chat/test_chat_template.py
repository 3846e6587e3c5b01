"""Chat templates render as in transformers, and fail with one-line errors."""

from datetime import datetime
from typing import Any

import pytest
from transformers import PreTrainedTokenizerFast

from dsd_core.errors import UnsupportedModel, UsageError
from dsd_engine.chat.sandbox import render

SMOLLM2 = """\
{%- for message in messages -%}
    {%- if loop.first and message.role != 'system' -%}
        {{ '<|im_start|>system\nBe brief.<|im_end|>\n' }}
    {%- endif -%}
    {{ '<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>' + '\n' }}
{%- endfor -%}
{%- if add_generation_prompt -%}{{ '<|im_start|>assistant\n' }}{%- endif -%}
"""

LLAMA_3 = """\
{{- bos_token }}
{%- if not date_string is defined %}
    {%- set date_string = strftime_now('%d %b %Y') %}
{%- endif %}
{%- if messages[0]['role'] == 'system' %}
    {%- set system_message = messages[0]['content'] | trim %}
    {%- set messages = messages[1:] %}
{%- else %}
    {%- set system_message = '' %}
{%- endif %}
{{- '<|start_header_id|>system<|end_header_id|>\n\nToday is ' + date_string + '.\n' }}
{%- if tools is not none %}
    {%- for tool in tools %}
        {{- tool | tojson(indent=4) }}
        {{- '\n\n' }}
    {%- endfor %}
{%- endif %}
{{- system_message + '<|eot_id|>' }}
{%- for message in messages %}
    {%- if 'tool_calls' in message %}
        {%- if message.tool_calls | length != 1 %}
            {{- raise_exception('one call at a time') }}
        {%- endif %}
        {{- message.tool_calls[0].function | tojson }}
    {%- else %}
        {{- '<|start_header_id|>' + message.role + '<|end_header_id|>\n\n' + message.content | trim + '<|eot_id|>' }}
    {%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|start_header_id|>assistant<|end_header_id|>\n\n' }}
{%- endif %}
"""

QWEN = """\
{%- if tools %}
    {{- '<|im_start|>system\n# Tools\n<tools>' }}
    {%- for tool in tools %}
        {{- "\n" }}
        {{- tool | tojson }}
    {%- endfor %}
    {{- '\n</tools><|im_end|>\n' }}
{%- endif %}
{%- set ns = namespace(last_query=messages | length - 1) %}
{%- for message in messages[::-1] %}
    {%- if message.role == 'user' and message.content is string and not message.content.startswith('<tool_response>') %}
        {%- set ns.last_query = messages | length - 1 - loop.index0 %}
        {%- break %}
    {%- endif %}
{%- endfor %}
{%- for message in messages %}
    {%- if message.role == 'tool' and loop.first %}
        {%- continue %}
    {%- endif %}
    {{- '<|im_start|>' + message.role + '\n' }}
    {%- if message.reasoning_content is defined and loop.index0 > ns.last_query %}
        {{- '<think>\n' + message.reasoning_content.strip('\n') + '\n</think>\n\n' }}
    {%- endif %}
    {%- generation %}
    {{- message.content }}
    {%- endgeneration %}
    {{- '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|im_start|>assistant\n' }}
    {%- if enable_thinking is defined and enable_thinking is false %}
        {{- '<think>\n\n</think>\n\n' }}
    {%- endif %}
{%- endif %}
"""

MISTRAL = """\
{{ bos_token }}
{% if messages[0].role == 'system' %}
    {% set system = messages[0].content + '\n\n' %}
    {% set messages = messages[1:] %}
{% endif %}
{% for message in messages %}
    {% if (message.role == 'user') != (loop.index0 % 2 == 0) %}
        {{ raise_exception('roles must alternate user/assistant/user/assistant/...') }}
    {% endif %}
    {% if message.role == 'user' %}
[INST] {{ (system if loop.first and system is defined else '') + message.content }} [/INST]
    {% else %}
 {{ message.content }}{{ eos_token }}
    {% endif %}
{% endfor %}
"""

GEMMA = """\
{{ bos_token }}{% if messages[0]['role'] == 'system' %}{{ raise_exception('System role not supported') }}{% endif %}
{% macro turn(role, content) %}
<start_of_turn>{{ 'model' if role == 'assistant' else role }}
{{ content | trim }}<end_of_turn>
{% endmacro %}
{% for message in messages %}
{{ turn(message['role'], message['content']) }}
{%- endfor %}
{% for document in documents or [] %}
{{ dict(document, n=loop.index) | tojson(sort_keys=true) }}
{% endfor %}
{% if add_generation_prompt %}<start_of_turn>model
{% endif %}
"""

TEMPLATES = {"smollm2": SMOLLM2, "llama 3": LLAMA_3, "qwen": QWEN, "mistral": MISTRAL, "gemma": GEMMA}

ASKED = [{"role": "user", "content": " 1 < 2 && 'é' \n"}]
SAID = [*ASKED, {"role": "assistant", "content": "yes\n"}, {"role": "user", "content": "<b>why?</b>", "name": None}]
TOOLS = [{"type": "function", "function": {"name": "größe", "description": "a < b & 'c'", "parameters": {}}}]
DOCUMENTS = [{"title": "é", "text": "<>"}]
REASONED = [*ASKED, {"role": "assistant", "content": "4", "reasoning": "2 + 2\n"}]


@pytest.mark.parametrize("template", TEMPLATES.values(), ids=TEMPLATES)
@pytest.mark.parametrize(
    ("messages", "options"),
    [
        (ASKED, {}),
        (SAID, {"add_generation_prompt": True}),
        (SAID, {"add_generation_prompt": True, "tools": TOOLS, "documents": DOCUMENTS, "enable_thinking": False}),
        (REASONED, {"bos_token": "<bos>"}),
    ],
    ids=["one message", "three messages", "tools", "reasoning"],
)
def test_the_rendered_prompt_matches_transformers(
    template: str, messages: list[dict[str, Any]], options: dict[str, Any], tokenizer: PreTrainedTokenizerFast
) -> None:
    options = {"bos_token": "<s>", "eos_token": "</s>", **options}
    expected = tokenizer.apply_chat_template(messages, chat_template=template, tokenize=False, **options)
    assert render(template, messages, **options) == expected
    assert expected.strip()


def test_a_system_message_is_rendered_as_in_transformers(tokenizer: PreTrainedTokenizerFast) -> None:
    messages = [{"role": "system", "content": "Be kind."}, *SAID]
    for template in (SMOLLM2, LLAMA_3, QWEN, MISTRAL):
        expected = tokenizer.apply_chat_template(messages, chat_template=template, tokenize=False, bos_token="<s>")
        assert render(template, messages, bos_token="<s>", eos_token=tokenizer.eos_token) == expected
        assert "Be kind." in expected


def test_a_variable_set_in_a_generation_tag_is_local_to_it(tokenizer: PreTrainedTokenizerFast) -> None:
    template = "{% set x = 1 %}{% generation %}{{ x }}{% set x = 2 %}{{ x }}{% endgeneration %}{{ x }}"
    assert render(template, ASKED) == tokenizer.apply_chat_template(ASKED, chat_template=template, tokenize=False) == "121"


def test_strftime_now_gives_the_current_year() -> None:
    assert render("{{ strftime_now('%Y') }}", ASKED) in {str(datetime.now().year), str(datetime.now().year - 1)}


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        (MISTRAL, "roles must alternate"),
        (GEMMA, "System role not supported"),
        ("{{ messages + 'a' }}", "can only concatenate list"),
        ("{{ nobody.knows }}", "'nobody' is undefined"),
        ("{{ 1 / 0 }}", "division by zero"),
        ("{{ raise_exception('two\nlines') }}", "two lines"),
        ("{{ ''.__class__.__mro__ }}", "unsafe"),
        ("{{ messages.clear() }}", "'clear' of 'list' object is unsafe"),
        ("{{ messages[0].__class__.__mro__ }}", "unsafe"),
        ("{% set all = [0] * 99999 %}{% for _ in all %}{{ all.append(0) }}{% endfor %}", "'append' of 'list' object is unsafe"),
        ("{{ namespace(__class__=1) }}", "may not set '__class__'"),
        ("{% set ns = namespace() %}{% set ns.__init__ = 1 %}", "may not set '__init__'"),
    ],
)
def test_a_rendering_failure_is_a_one_line_usage_error(template: str, reason: str) -> None:
    messages = [{"role": "system", "content": "a"}, {"role": "assistant", "content": "b"}]
    with pytest.raises(UsageError, match=r"^the model's chat template does not allow these messages: .+$") as raised:
        render(template, messages)
    assert reason in str(raised.value)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        ("{% if %}", "line 1: Expected an expression"),
        ("\n{% for a in b %}", "line 2: Unexpected end of template"),
        ("{{ 1 | nothing }}", "line 1: No filter named 'nothing'"),
        ("{% break %}", "'break' outside loop"),
    ],
)
def test_a_template_with_a_syntax_error_is_refused_in_one_line(template: str, reason: str) -> None:
    with pytest.raises(UnsupportedModel, match=r"^the model's chat template cannot be read \(.+\); take another") as raised:
        render(template, ASKED)
    assert reason in str(raised.value)
    assert "\n" not in str(raised.value)


def test_an_empty_message_list_is_refused() -> None:
    with pytest.raises(UsageError, match="there are no messages; write one"):
        render(SMOLLM2, [])


def test_a_template_cannot_mutate_the_callers_messages_or_tools() -> None:
    template = """{% set queue = [] %}{% for m in messages %}{% set m.content = m.content + '!' %}
    {%- set _ = queue.append(m.tool_calls.pop()) %}{% endfor %}
    {{- messages | map(attribute='content') | tojson }}{{ queue.pop(0) }}{{ tools.pop().name }}"""
    messages, tools = [{"role": "assistant", "content": "a", "tool_calls": [7]}], [{"name": "f"}]
    assert render(template, messages, tools=tools) == '["a!"]7f'
    assert (messages, tools) == ([{"role": "assistant", "content": "a", "tool_calls": [7]}], [{"name": "f"}])
