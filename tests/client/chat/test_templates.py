"""Detecting tool call and reasoning formats from a chat template.

The templates here are short ones that write calls in each family's format.
"""

import random
from typing import Any

import pytest

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.messages import CalledFunction, Message, ToolCall, to_template_messages
from dsd_client.processing.output.output_format import detect_reasoning_format
from dsd_client.processing.output.output_parser import OutputParser, ReasoningDelta
from dsd_client.processing.target_model import TargetModel
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.chat import tool_formats as forms
from dsd_engine.chat.tool_formats import CallFormat, detect_tool_format
from dsd_engine.model.shape import ModelShape
from tests.conftest import build_tokenizer

CHAT = """{% if tools %}{{ tools | tojson }}{% endif %}{% for m in messages %}[{{ m.role }}]{{ m.content }}
{%- for call in m.tool_calls or [] %}{% set f = call.function %}CALL{% endfor %}{% endfor %}[assistant]"""
KEYED = "{% for name, value in f.arguments.items() %}PART{% endfor %}"
VALUE = "{{ value if value is string else value | tojson }}"
CALLS: dict[str, tuple[CallFormat, str]] = {
    "Qwen 3": (
        forms.TAGGED,
        '<tool_call>\n{"name": "{{ f.name }}", "arguments": {{ f.arguments | tojson }}}\n</tool_call>',
    ),
    "Llama 3": (forms.WHOLE, '{"name": "{{ f.name }}", "parameters": {{ f.arguments | tojson }}}'),
    "Qwen 3-Coder": (
        forms.FUNCTIONS,
        "<tool_call>\n<function={{ f.name }}>\n"
        + KEYED.replace("PART", f"<parameter={{{{ name }}}}>\n{VALUE}\n</parameter>\n")
        + "</function>\n</tool_call>",
    ),
    "GLM 4.5": (
        forms.GLM,
        "<tool_call>{{ f.name }}\n"
        + KEYED.replace("PART", f"<arg_key>{{{{ name }}}}</arg_key>\n<arg_value>{VALUE}</arg_value>\n")
        + "</tool_call>",
    ),
    "GLM 4.7": (
        forms.CLOSE_GLM,
        "<tool_call>{{ f.name }}"
        + KEYED.replace("PART", f"<arg_key>{{{{ name }}}}</arg_key><arg_value>{VALUE}</arg_value>")
        + "</tool_call>",
    ),
    "Gemma 4": (
        forms.GEMMA,
        "<|tool_call>call:{{ f.name }}{{ '{' }}"
        + KEYED.replace("PART", '{{ name }}:<|"|>{{ value }}<|"|>{{ "," if not loop.last }}')
        + "}<tool_call|>",
    ),
    "Mistral": (forms.MISTRAL, "[TOOL_CALLS]{{ f.name }}[ARGS]{{ f.arguments | tojson }}"),
    "Mistral 2024": (
        forms.MISTRAL_LIST,
        '[TOOL_CALLS] [{"name": "{{ f.name }}", "arguments": {{ f.arguments | tojson }}, "id": "{{ call.id }}"}]',
    ),
    "Mistral Nemo": (
        forms.MISTRAL_NEMO,
        '[TOOL_CALLS][{"name": "{{ f.name }}", "arguments": {{ f.arguments | tojson }}, "id": "{{ call.id }}"}]',
    ),
    "Mistral Small": (forms.MISTRAL_WITH_ID, "[TOOL_CALLS]{{ f.name }}[CALL_ID]{{ call.id }}[ARGS]{{ f.arguments | tojson }}"),
    "Kimi K2": (
        forms.KIMI,
        "<|tool_calls_section_begin|><|tool_call_begin|>{{ call.id }}<|tool_call_argument_begin|>{{ f.arguments | tojson }}"
        "<|tool_call_end|><|tool_calls_section_end|>",
    ),
    "Seed-OSS": (
        forms.SEED,
        "<seed:tool_call>\n<function={{ f.name }}>\n"
        + KEYED.replace("PART", f"<parameter={{{{ name }}}}>{VALUE}</parameter>\n")
        + "</function>\n</seed:tool_call>",
    ),
    "DeepSeek R1": (forms.FENCED_DEEPSEEK, "{% if m.content is none %}<｜tool▁calls▁begin｜>```json{% endif %}"),
    "DeepSeek V3.2": (
        forms.DSML,
        '<｜DSML｜function_calls>\n<｜DSML｜invoke name="{{ f.name }}">\n'
        + KEYED.replace("PART", '<｜DSML｜parameter name="{{ name }}" string="true">{{ value }}</｜DSML｜parameter>\n')
        + "</｜DSML｜invoke>\n</｜DSML｜function_calls>",
    ),
    "DeepSeek V3.1": (
        forms.DEEPSEEK,
        "{{ '<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>' + f.name + '<｜tool▁sep｜>' + f.arguments }}"
        "<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
    ),
    "Muse Glimmer": (
        forms.MUSE,
        ' to={{ f.name }}<|message|><atem:function_calls>\n<atem:invoke name="{{ f.name }}">\n'
        + KEYED.replace("PART", '<atem:parameter name="{{ name }}">{{ value }}</atem:parameter>\n')
        + "</atem:invoke>\n</atem:function_calls>",
    ),
    "gpt-oss": (
        forms.GPT_OSS,
        " to=functions.{{ f.name }}<|channel|>commentary json<|message|>{{ f.arguments | tojson }}<|call|>",
    ),
}
ASKED = [
    {"role": "user", "content": "hi"},
    {
        "role": "assistant",
        "content": "",
        "tool_calls": [{"id": "call00007", "function": {"name": "count", "arguments": {"of": "shells"}}}],
    },
    {"role": "tool", "tool_call_id": "call00007", "content": "7"},
]
TOOL = {"type": "function", "function": {"name": "count", "parameters": {"type": "object"}}}


def target_with(template: str) -> TargetModel:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = template
    shape = ModelShape("", num_layers=4, hidden_size=32, vocab_size=len(tokenizer), max_positions=512)
    return TargetModel("tiny", shape, tokenizer, frozenset(), SamplingParams())


def prompt_of(target: TargetModel) -> str:
    history = ChatHistory(target, messages=[dict(message) for message in ASKED], tools=[TOOL])
    return str(target.tokenizer.decode(history.whole_prompt()))


@pytest.mark.parametrize(("form", "call"), CALLS.values(), ids=CALLS)
def test_the_call_format_is_detected_from_the_template(form: CallFormat, call: str) -> None:
    target = target_with(CHAT.replace("CALL", call))
    own = detect_tool_format(target.tokenizer)
    assert own is not None
    assert own.calls == form
    written = next(written for written, known in forms.TEMPLATES.items() if known is form)
    said = written.example("count", {"of": "shells"}).replace("call00001", "call00007")
    assert said in prompt_of(target)


@pytest.mark.parametrize(("form", "call"), CALLS.values(), ids=CALLS)
def test_a_call_with_malformed_arguments_can_be_rendered(form: CallFormat, call: str) -> None:
    target = target_with(CHAT.replace("CALL", call))
    for arguments in ('{"of": "she', "[7]", ""):
        function = CalledFunction(name="count", arguments=arguments)
        message = Message(role="assistant", tool_calls=[ToolCall(id="call00007", function=function)])
        history = ChatHistory(target, messages=to_template_messages([message]), tools=[TOOL])
        assert "count" in target.tokenizer.decode(history.whole_prompt())


def test_tools_are_added_to_the_prompt_when_the_template_omits_them() -> None:
    form, call = CALLS["DeepSeek V3.1"]
    prompt = prompt_of(target_with(CHAT.replace("{% if tools %}{{ tools | tojson }}{% endif %}", "").replace("CALL", call)))
    assert '{"name": "count", "parameters": {"type": "object"}}' in prompt
    assert form.written("NAME", "ARGUMENTS") in prompt


def test_past_calls_are_rendered_when_the_template_describes_tools_but_omits_calls() -> None:
    """Calls are written in the format that the template asks for, and tool results become user turns."""
    asks = """{% if tools %}{% for tool in tools %}{{ tool | string }}{% endfor %}
Call: <tool_call>\n{"name": <name>, "arguments": <arguments>}\n</tool_call>{% endif %}"""
    turns = "{% for m in messages %}[{{ 'user' if m.role == 'tool' else m.role }}]{{ m.content }}{% endfor %}[assistant]"
    target = target_with(asks + turns)
    assert detect_tool_format(target.tokenizer) == forms.NativeToolFormat(forms.TAGGED, describes=True, writes=False)
    prompt = prompt_of(target)
    assert prompt.startswith("{'type': 'function'"), "the template itself tells of the tools"
    assert f"[user]hi[assistant]{forms.TAGGED.example('count', {'of': 'shells'})}[user]7[assistant]" in prompt
    assert detect_tool_format(target_with(asks + turns.replace("'user' if m.role == 'tool' else m.role", "m.role")).tokenizer)
    deaf = turns.replace("{% for m in messages %}", "{% for m in messages if m.role != 'tool' %}")
    assert detect_tool_format(target_with(asks + deaf).tokenizer) is None


def test_phi_gets_its_tools_in_the_system_message() -> None:
    template = """{% for m in messages %}[{{ m.role }}]{{ m.content }}{% if m.tools %}<|tool|>{{ m.tools }}<|/tool|>{% endif %}
    {%- endfor %}"""
    prompt = prompt_of(target_with(template))
    assert '[system]<|tool|>[{"name": "count", "parameters": {"type": "object"}}]<|/tool|>' in prompt
    assert forms.PHI.example("count", {"of": "shells"}) in prompt


@pytest.mark.parametrize(
    ("ending", "answer", "thoughts"),
    [
        ("{# <think> #}", "<think>\nIt is\n7.\n</think>\n\nSeven.", "It is\n7."),
        ("{# <think> #}", "\nSeven.", ""),
        ("<think>\n", "It is\n7.\n</think>\n\nSeven.", "It is\n7."),
        ("<think>\n\n</think>\n\n", "Seven.", ""),
        ("{# <seed:think> #}", "<seed:think>It is 7.</seed:think>Seven.", "It is 7."),
        ("<|START_THINKING|>", "It is 7.<|END_THINKING|>Seven.", "It is 7."),
        ("{# <|inner_prefix|> #}", "<|inner_prefix|>It is 7.<|inner_suffix|>Seven.", "It is 7."),
        ("{# [THINK] #}", "[THINK]It is 7.[/THINK]Seven.", "It is 7."),
        ("{# <|channel> #}", "<|channel>thought\nIt is 7.<channel|>Seven.", "It is 7."),
        (
            "{# <|channel|> #}<|end|><|start|>assistant",
            "<|channel|>analysis<|message|>It is 7.<|end|><|start|>assistant<|channel|>final<|message|>Seven.",
            "It is 7.",
        ),
        ("{# <|channel|> #}<|end|><|start|>assistant", "<|channel|>final<|message|>Seven.", ""),
    ],
)
def test_reasoning_is_separated_from_content(ending: str, answer: str, thoughts: str) -> None:
    target = target_with("{% for m in messages %}{{ m.content }}{% endfor %}" + ending)
    history = ChatHistory(target, messages=[{"role": "user", "content": "How many?"}])
    history.whole_prompt()
    for seed in range(20):
        cuts, reader, rest, parts = random.Random(seed), OutputParser(history.output_format), answer, list[Any]()
        while rest:
            length = cuts.randint(1, 12)
            parts += reader.push(rest[:length])
            rest = rest[length:]
        parts += reader.flush()
        assert "".join(part.text for part in parts if isinstance(part, ReasoningDelta)) == thoughts
        assert "".join(part for part in parts if isinstance(part, str)).lstrip("\n") == "Seven."


def test_a_template_without_reasoning_tags_is_detected_as_plain() -> None:
    assert detect_reasoning_format(target_with("{{ messages }}").tokenizer).is_plain
