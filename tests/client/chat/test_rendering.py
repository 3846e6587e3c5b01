"""No instruction, user text, call or result is lost, whatever the template refuses or drops; a prompt has one BOS."""

import random
from copy import deepcopy

import pytest

from dsd_client.chat import abridgement, rendering
from dsd_client.chat.history import ChatHistory
from dsd_client.chat.rendering import Ending, render_chat
from dsd_client.processing.target_model import TargetModel
from dsd_core.errors import UsageError
from dsd_engine.chat.sandbox import render
from tests.client.chat.histories import NULLABLE, random_chat
from tests.tokenizer_families import family_model as family_model

TOOLS = "{% if tools %}{{ tools | tojson }}{% endif %}"
CALL = "[TOOL_CALLS]{{ c.function.name }}[ARGS]{{ c.function.arguments | tojson }}"


def template(refuses="false", shows="true", calls="m.tool_calls or []", tools=TOOLS, call=CALL):
    return (
        f"{tools}{{% set n = namespace(turns=0) %}}{{% for m in messages %}}"
        f"{{% if {refuses} %}}{{{{ raise_exception('refused') }}}}{{% endif %}}"
        "{% set n.turns = n.turns + (m.role in ['user', 'assistant'] and not m.tool_calls) %}"
        f"{{% if {shows} %}}[{{{{ m.role }}}}]{{{{ m.thinking }}}}{{{{ m.content }}}}"
        f"{{% for c in {calls} %}}{call}{{% endfor %}}{{% endif %}}{{% endfor %}}"
    )


LATER_SYSTEM = "(m.role == 'system' and not loop.first)"
OUT_OF_TURN = "(m.role in ['user', 'assistant'] and not m.tool_calls and (m.role == 'user') != (n.turns is even))"
TEMPLATES = {
    "lenient": template(),
    "drops later system": template(shows=f"not {LATER_SYSTEM}"),
    "system only before a last user": template(shows="m.role != 'system' or messages[-1].role == 'user'"),
    "no system, no tools": template(f"m.role in ['system', 'tool'] or {OUT_OF_TURN}", calls="[]", tools=""),
    "alternating": template(f"{LATER_SYSTEM} or {OUT_OF_TURN} or (m.role == 'assistant' and not (m.content or m.tool_calls))"),
    "short ids": template("m.role == 'tool' and m.tool_call_id | length != 9", call=CALL + "#{{ c.id }}"),
    "first call only": template("m.tool_calls and m.content and m.thinking", calls="(m.tool_calls or [])[:1]"),
    "drops results": template(shows="m.role != 'tool'"),
    "needs reasoning": template("m.role == 'assistant' and m.reasoning_content is undefined"),
    "simple tools only": template(
        tools="{% for t in tools or [] %}{{ t.function.name + ':' + t.function.description }}"
        "{% for p in t.function.parameters.properties.values() %}{{ ' ' + p.type }}{% endfor %}{% endfor %}"
    ),
}


class WithTemplate:
    """A tokenizer with another chat template."""

    def __init__(self, source, tokenizer=None):
        self.chat_template, self._tokenizer = source, tokenizer

    def __getattr__(self, name):
        return getattr(self._tokenizer, name)

    def apply_chat_template(self, messages, tokenize, **options):
        return render(self.chat_template, messages, **options)


@pytest.fixture(scope="module")
def with_template(family_model):
    base = TargetModel.load(str(family_model))
    return lambda source: TargetModel("tiny", base.shape, WithTemplate(source, base.tokenizer), base.end_tokens, base.sampling)


@pytest.mark.sampled("core")
@pytest.mark.parametrize("name", TEMPLATES)
def test_every_text_reaches_the_prompt_once(with_template, name, request):
    target = with_template(TEMPLATES[name])
    for seed in range(15):
        messages, tools, words = random_chat(f"{request.node.name} {seed}")
        before = deepcopy((messages, tools))
        prompt = target.tokenizer.decode(ChatHistory(target, messages=messages, tools=tools).whole_prompt())
        assert [word for word in words if prompt.count(word) != 1] == [], seed
        asked = [prompt.index(message["content"]) for message in messages if message["role"] == "user" and message["content"]]
        assert asked == sorted(asked)
        assert (messages, tools) == before


def turns(*texts):
    roles = {"S": "system", "U": "user", "A": "assistant"}
    return [{"role": roles[text[0]], "content": text} for text in texts]


def calling(*names, **fields):
    calls = [{"id": f"call_of_tool_{name}", "type": "function", "function": {"name": name, "arguments": {}}} for name in names]
    results = [{"role": "tool", "tool_call_id": f"call_of_tool_{name}", "content": name.upper()} for name in names]
    return [*turns("U"), {"role": "assistant", "content": "", "tool_calls": calls, **fields}, *results]


def rendered(source, messages, tools=()):
    return render_chat(WithTemplate(source), messages, tools, {}, Ending.NEW_TURN)


F, G = "[TOOL_CALLS]f[ARGS]{}[tool]F", "[TOOL_CALLS]g[ARGS]{}[tool]G"


@pytest.mark.parametrize(
    ("name", "messages", "expected"),
    [
        ("lenient", turns("S1", "S2", "U1", "U2", "S3"), "[system]S1[system]S2[user]U1[user]U2[system]S3"),
        ("drops later system", turns("S1", "S2", "U1", "U2"), "[system]S1\n\nS2[user]U1[user]U2"),
        ("drops later system", turns("S1", "U1", "A", "S2", "U2"), "[system]S1[user]U1[assistant]A[user]S2\n\nU2"),
        ("no system, no tools", turns("S", "U"), "[user]S\n\nU"),
        ("alternating", turns("S1", "S2", "U1", "U2"), "[system]S1\n\nS2[user]U1\n\nU2"),
        ("alternating", turns("A", "U"), "[user]...[assistant]A[user]U"),
        ("alternating", calling("f") + turns("U2"), f"[user]U[assistant]{F}[assistant]OK.[user]U2"),
        ("first call only", calling("f", "g"), f"[user]U[assistant]{F}[assistant]{G}"),
        ("first call only", calling("f", content="Wait.", reasoning_content="Hm."), f"[user]U[assistant]Hm.\n\nWait.{F}"),
    ],
)
def test_only_the_necessary_repairs_are_made(name, messages, expected):
    assert rendered(TEMPLATES[name], messages) == expected


def long_chat(seed):
    """Return an agent's history of 40 steps in a few forms."""
    chance, messages = random.Random(seed), turns("S", "U")
    for step in range(40):
        names = [f"f{step}x{call}" for call in range(chance.choice([1, 1, 1, 2]))]
        messages += turns(f"A{step}", f"U{step}") if chance.random() < 0.1 * seed else calling(*names)[1:]
    return messages


@pytest.mark.parametrize("name", TEMPLATES)
def test_a_long_chat_is_rendered_once_and_as_after_a_whole_trial(name, monkeypatch):
    apply, prompts = rendering.apply_template, []
    monkeypatch.setattr(rendering, "apply_template", lambda *given, **named: prompts.append(given[1]) or apply(*given, **named))
    abridged = [rendered(TEMPLATES[name], long_chat(seed)) for seed in (0, 2)]
    assert sum(len(messages) > 40 for messages in prompts) == 2
    monkeypatch.setattr(abridgement, "LATEST_STEPS", 100)
    assert abridged == [rendered(TEMPLATES[name], long_chat(seed)) for seed in (0, 2)]


def test_results_that_come_after_further_turns_keep_a_long_chats_calls_native():
    """This template, like Gemma 4's, shows a result only directly behind its call."""
    source, messages = template(shows="m.role != 'tool' or messages[loop.index0 - 1].tool_calls"), []
    for step in range(20):
        *called, result = calling(f"f{step % 10}")
        called[-1]["tool_calls"][0]["id"] = result["tool_call_id"] = f"call{step:05}"
        messages += [*called, *turns("A"), result, *turns("A")]
    assert rendered(source, messages).count("[ARGS]{}[tool]F") == 20


def test_a_template_that_forgets_old_turns_is_noticed_in_a_long_chat():
    with pytest.raises(UsageError, match="drops"):
        rendered(template(shows="loop.index < 12 or loop.revindex < 20"), long_chat(0))


def test_calls_and_results_share_their_mapped_ids():
    ids = "{% for m in messages %}{% if m.tool_call_id %} {{ m.tool_call_id }}{% endif %}{% endfor %}"
    prompt, first, second = rendered(TEMPLATES["short ids"] + ids, calling("f", "g")).split()
    assert first != second
    assert prompt.index(f"#{first}[") < prompt.index(f"#{second}[")
    kimi = """<|tool_calls_section_begin|><|tool_call_begin|>{{ c.id }}<|tool_call_argument_begin|>
    {{- c.function.arguments | tojson }}<|tool_call_end|><|tool_calls_section_end|>"""
    assert rendered(template(call=kimi) + ids, calling("f", "g")).endswith(" functions.f:0 functions.g:1")


def test_tools_are_described_by_the_template_where_it_can():
    plain, nullable = ([{"function": {"name": "f", "parameters": schema}}] for schema in ({"properties": {}}, NULLABLE))
    assert rendered(TEMPLATES["simple tools only"], turns("U"), plain) == "f:[user]U"
    assert '["string", "null"]' in rendered(TEMPLATES["simple tools only"], turns("U"), nullable)


def test_tools_are_passed_as_text_to_a_template_that_expects_it():
    source = template(tools="{{ functions + datetime }}{# functools[ #}")
    assert '"name": "f"' in rendered(source, turns("U"), [{"function": {"name": "f"}}])


def test_a_template_that_drops_a_message_beyond_repair_is_refused():
    with pytest.raises(UsageError, match="drops message 0"):
        rendered(template(shows="loop.last"), turns("U1", "A", "U2"))


@pytest.mark.parametrize("start", ["", "<s>", "<s><s>", "\n<s>"])
@pytest.mark.parametrize("content", ["m.content", "m.content | trim"], ids=["extended", "encoded again"])
def test_a_prompt_has_exactly_one_bos_if_the_tokenizer_adds_one(with_template, start, content):
    target = with_template(start + "{% for m in messages %}[{{ m.role }}]{{ " + content + " }};{% endfor %}[assistant]")
    history, bos = ChatHistory(target), target.encode("")
    first = history.prompt("<s>hello")
    history.add_completion(" the", target.encode("the" if bos else " the", add_special_tokens=False))
    second = history.prompt("bye")
    for prompt in (first, second, history.whole_prompt()):
        assert [place for place, token in enumerate(prompt) if token in target.tokenizer.all_special_ids] == [0] * len(bos)
    assert target.tokenizer.decode(second).endswith("the;[user]bye;[assistant]")
