"""Through the gateway, each family of the catalogue may write the forms that its users report, under its published template."""

import json
import re
from contextlib import asynccontextmanager

import httpx
import numpy as np
import pytest

from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_engine.weights.hub.catalogue import CATALOGUE
from tests.client.gateway.conftest import served
from tests.client.gateway.scripted import Scripted
from tests.conftest import build_model, save, swarm_of
from tests.faults.clients.families import FAMILIES
from tests.faults.clients.published_templates import LLAMA_CPP, TRL, published_templates

pytestmark = pytest.mark.faults("agents")

BASE_MODELS = {"qwen2.5-coder-1.5b"}
"""The catalogue's models for autocomplete, which write no calls and no reasoning."""
CHAT = "/v1/chat/completions"
ASKED = {"messages": [{"role": "user", "content": "Hi"}], "reasoning_effort": "high", "max_tokens": 400, "temperature": 0}
TEXT = {"type": "string"}
PROPERTIES = {"path": TEXT, "all": {"type": "boolean"}, "note": {"type": ["string", "null"]}}
SCHEMA = {"type": "object", "properties": PROPERTIES}
TOOLS = [{"type": "function", "function": {"name": "edit", "description": "Edits.", "parameters": SCHEMA}}]
PATH, LITERALS = {"path": "a"}, {"all": False, "note": None}


def called(reasoning="", content="", calls=(PATH,)):
    return reasoning, content, list(calls)


def qwen(parameters="<parameter=path>\na\n</parameter>\n", opens="<tool_call>\n"):
    return f"{opens}<function=edit>\n{parameters}</function>\n</tool_call>"


def minimax_m3(gap=""):
    call = f'~<tool_call>\n~<invoke name="edit">{gap}~<path>a~</path>{gap}~</invoke>\n~</tool_call>'
    return call.replace("~", "]<]minimax[>[")


HERMES = '<tool_call>\n{"name": "edit", "arguments": {"path": "a"}}\n</tool_call>'
HERMES_FORMS = {
    f"On it.\n{HERMES}": called("", "On it."),
    '<tool_call>{"name":"edit","arguments":{"path":"a"}}</tool_call>': called(),
    HERMES.replace("arguments", "parameters"): called(),
}
PYTHON = qwen("<parameter=all>\nFalse\n</parameter>\n<parameter=note>\nNone\n</parameter>\n")
CODER_FORMS = {
    f"On it.\n\n{qwen()}\n{qwen()}": called("", "On it.", [PATH, PATH]),
    f"On it.\n\n{qwen(opens='')}": called("", "On it."),
    qwen("<parameter=path>a</parameter>\n"): called(),
    qwen("<parameter=path>\n</parameter>\n"): called(calls=[{"path": ""}]),
    qwen("<parameter=path>\nNone\n</parameter>\n"): called(calls=[{"path": "None"}]),
    qwen("<parameter=all>\nTrue\n</parameter>\n"): called(calls=[{"all": True}]),
    "Write <\0tool_call> and #include <functional>.": called("", "Write <tool_call> and #include <functional>.", ()),
}
THINKER_FORMS = {
    **{f"Hm.\n</think>\n\n{form}": ("Hm.", *read[1:]) for form, read in CODER_FORMS.items()},
    f"Hm.\n\n{qwen()}": called("Hm."),
    "Cut at <\0/think> first.\n</think>\n\nDone.": called("Cut at </think> first.", "Done.", ()),
}
PYTHON_THINKER_FORMS = {**THINKER_FORMS, f"</think>\n\n{PYTHON}": called(calls=[LITERALS])}
NEXT, ARGUMENTS = "<|end|><|start|>assistant", '<|message|>{"path":"a"}'
ANALYSIS = f"<|channel|>analysis<|message|>Hm.{NEXT}"
HARMONY_HEADERS = (
    "<|channel|>commentary to=functions.edit <|constrain|>json",
    "<|channel|>commentary to=functions.edit<|constrain|>json",
    "<|channel|>analysis to=functions.edit code",
    " to=functions.edit<|channel|>commentary json",
    "<|channel|>commentary to=functions.edit<|channel|>commentary",
    "<|channel|>commentary to=edit",
)
LLAMA = '{"name": "edit", "parameters": {"path": "a"}}'
LLAMA_FORMS = {
    f"<|python_tag|>{LLAMA}": called(),
    LLAMA.replace('{"name', '{"type": "function", "name'): called(),
    LLAMA.replace("parameters", "arguments"): called(),
    f"{LLAMA}; {LLAMA}": called(calls=[PATH, PATH]),
    '{"city": "Oslo"}': called("", '{"city": "Oslo"}', ()),
}
GEMMA = '<|tool_call>call:edit{path:<|"|>a<|"|>}<tool_call|>'
INVOKE = '<invoke name="edit">\n<parameter name="path">a</parameter>\n</invoke>\n'
DSML = '<｜DSML｜invoke name="edit">\n<｜DSML｜parameter name="path" string="true">a</｜DSML｜parameter>\n</｜DSML｜invoke>\n'
GLM = "<tool_call>edit<arg_key>path</arg_key><arg_value>a</arg_value></tool_call>"
FORMS = {
    "smollm2": HERMES_FORMS,
    "qwen3": {**HERMES_FORMS, f"<think>\nHm.\n{HERMES}": called("Hm.")},
    "qwen3-coder": {**CODER_FORMS, PYTHON: called(calls=[LITERALS])},
    "qwen3.5": PYTHON_THINKER_FORMS,
    "qwen3.6": THINKER_FORMS,
    "qwen3.8": THINKER_FORMS,
    "nemotron3": PYTHON_THINKER_FORMS,
    "gemma4": {
        f"<|channel>thought\nHm.\n<channel|>{GEMMA}": called("Hm."),
        f"<|channel>thought\nHm.\n{GEMMA}": called("Hm."),
        '<|tool_call>call:edit{path: "a", all: true}<tool_call|>': called(calls=[{"path": "a", "all": True}]),
        "<|tool_call>call:edit{all:False,note:None}<tool_call|>": called(calls=[LITERALS]),
    },
    "gpt-oss": {
        **{ANALYSIS + header + ARGUMENTS: called("Hm.") for header in HARMONY_HEADERS},
        f"{ANALYSIS}<|channel|>commentary<|message|>On it.{NEXT}{HARMONY_HEADERS[0]}{ARGUMENTS}": called("Hm.", "On it."),
        f"<|channel|>commentary to=assistant{ANALYSIS}<|channel|>final<|message|>Done.": called("Hm.", "Done.", ()),
        f"{ANALYSIS}<|channel|>final <|constrain|>json<|message|>[1]": called("Hm.", "[1]", ()),
        "<|channel|>final<|message|>It ends at <\0|end|>.": called("", "It ends at <|end|>.", ()),
    },
    "llama3.1": LLAMA_FORMS,
    "llama3.3": LLAMA_FORMS,
    "minimax-m2": {
        f"Hm.\n</think>\n\n<minimax:tool_call>\n{INVOKE}{INVOKE}</minimax:tool_call>": called("Hm.", "", [PATH, PATH]),
        f"Hm.\n<minimax:tool_call>\n{INVOKE}</minimax:tool_call>": called("Hm."),
        f"Hm.\n</think>\n\nOn it.\n{INVOKE}</minimax:tool_call>": called("Hm.", "On it."),
    },
    "minimax-m3": {
        f"Hm.</mm:think>On it.{minimax_m3()}": called("Hm.", "On it."),
        f"Hm.{minimax_m3()}": called("Hm."),
        "Hm.</mm:think>" + minimax_m3("\n"): called("Hm."),
    },
    "deepseek-v4": {
        f"Hm.</think>On it.\n\n<｜DSML｜tool_calls>\n{DSML}</｜DSML｜tool_calls>": called("Hm.", "On it."),
        f"Hm.\n\n<｜DSML｜tool_calls>\n{DSML}</｜DSML｜tool_calls>": called("Hm."),
        f"Hm.</think>\n\n<｜DSML｜function_calls>\n{DSML}</｜DSML｜function_calls>": called("Hm."),
        f"Hm.</think>On it.\n\n{DSML}": called("Hm.", "On it."),
    },
    "glm5.3": {
        f"Hm.{GLM}": called("Hm."),
        "Hm.</think>" + GLM.replace("<arg_", "\n<arg_").replace("</tool", "\n</tool"): called("Hm."),
        "Hm.</think>" + GLM.replace(">a<", "><\0/arg_value><"): called("Hm.", "", [{"path": "</arg_value>"}]),
    },
}
"""For each family, what it writes and the reasoning, content and calls in it. A NUL within a tag spells that tag out."""


class CheckedClient(SwarmClient):
    """Makes a random model write the next entry of `script`, but only if the request's own grammar allows all of it."""

    def __init__(self, *arguments):
        super().__init__(ClientConfig(*arguments))
        self.script, self.prompts, self.masked = [], [], None

    @asynccontextmanager
    async def open_request(self, prompt, **options):
        tokenizer = self.target.tokenizer
        self.prompts.append(tokenizer.decode(prompt))
        if self.script:
            pieces = self.script.pop(0).split("\0")
            tokens = [token for piece in pieces for token in tokenizer.encode(piece, add_special_tokens=False)]
            self.masked = await self._masked(options["grammar"], [*tokens, tokenizer.eos_token_id])
            rule = " ".join(f"<[{token}]>" for token in tokens)
            options["grammar"] = json.dumps({"grammars": [{"lark_grammar": f"start: {rule}"}]})
        async with super().open_request(prompt, **options) as asked:
            yield asked

    async def _masked(self, grammar, tokens):
        """Return the text from the first token on that the grammar forbids."""
        if grammar is None:
            return ""
        matcher = await self._opener.grammars.matcher(await self.compile_constraint(grammar=grammar))
        return self.target.tokenizer.decode(tokens[matcher.valid_length(np.array(tokens)) :])


@pytest.fixture
def gateway_of(pytestconfig, tmp_path):
    sources = published_templates(TRL, pytestconfig.cache) | published_templates(LLAMA_CPP, pytestconfig.cache)

    @asynccontextmanager
    async def gateway(name):
        tokenizer = FAMILIES[name].tokenizer(sources)
        settings = {"max_position_embeddings": 8192, "eos_token_id": tokenizer.eos_token_id}
        model = save(build_model("qwen3", len(tokenizer), **settings), tokenizer, tmp_path / name)
        async with (
            swarm_of(model, keep_seconds=600.0) as swarm,
            CheckedClient(swarm.addresses, str(model), "ngram") as client,
            served(client) as front,
            httpx.AsyncClient(base_url=front.url, timeout=60) as http,
        ):
            yield Scripted(client, front, http, swarm)

    return gateway


async def answer(gateway, output=None, **fields):
    """Return the reasoning, content and arguments of a streamed completion."""
    gateway.will_write(*([output] if output else []))
    events = await gateway.events(CHAT, **ASKED | fields)
    assert "error" not in events[-1], (output, gateway.client.masked, events[-1])
    deltas, calls = [event["choices"][0]["delta"] for event in events], {}
    for call in (call for delta in deltas for call in delta.get("tool_calls", ())):
        calls[call["index"]] = calls.get(call["index"], "") + call["function"]["arguments"]
    reasoning, content = ("".join(delta.get(name, "") for delta in deltas) for name in ("reasoning_content", "content"))
    return reasoning, content, list(map(json.loads, calls.values()))


def test_every_family_of_the_catalogue_has_forms():
    assert FORMS.keys() == FAMILIES.keys()
    assert {name for name in CATALOGUE if not name.startswith(tuple(FAMILIES))} == BASE_MODELS


@pytest.mark.parametrize("name", FORMS)
async def test_a_reported_form_is_allowed_and_read(gateway_of, name):
    async with gateway_of(name) as gateway:
        wrong = []
        for index, (output, expected) in enumerate(FORMS[name].items()):
            # Stop strings delay the text of tokens, and a budget changes the rules of reasoning.
            for fields in ({}, {"stop": ["</thinking>"], "thinking_token_budget": 99})[: 1 + (index < 2 or "\0" in output)]:
                read = await answer(gateway, output, tools=TOOLS, **fields)
                if (gateway.client.masked, read) != ("", expected):
                    wrong.append(f"{output!r} with {fields}: masked {gateway.client.masked!r}, read {read}")
        assert not wrong, "\n".join(wrong)


async def test_a_harmony_header_is_read_without_tools(gateway_of):
    async with gateway_of("gpt-oss") as gateway:
        for fields in ({}, {"response_format": {"type": "json_object"}}, {"tools": TOOLS, "tool_choice": "none"}):
            read = await answer(gateway, f'{ANALYSIS}<|channel|>final <|constrain|>json<|message|>{{"a": 1}}', **fields)
            assert (gateway.client.masked, read) == ("", ("Hm.", '{"a": 1}', []))


async def test_the_dsml_token_is_forbidden_where_calls_are(gateway_of):
    async with gateway_of("deepseek-v4") as gateway:
        await answer(gateway, "Hm.</think>Well.\n\n<｜DSML｜tool", tools=TOOLS, tool_choice="none")
        assert gateway.client.masked.startswith("｜DSML｜")


async def test_an_empty_block_after_closed_reasoning_stays_out_of_the_content(gateway_of):
    async with gateway_of("gemma4") as gateway:
        for fields in ({}, {"tools": TOOLS}):
            read = await answer(gateway, "<|channel>thought\n<channel|>Hi.", reasoning_effort="none", **fields)
            assert (gateway.client.masked, read) == ("", ("", "Hi.", []))


@pytest.mark.parametrize(
    ("name", "pattern", "levels"),
    [
        ("glm5.3", r"Effort: (\w+)", "Low Low Low High High Max Max"),
        ("gpt-oss", r"Reasoning: (\w+)", "low low low medium high high high"),
        ("deepseek-v4", r"Effort: (\w+)", "- - - - Absolute Beyond Beyond"),
        ("qwen3.8", r"set to (\w+)", "- low low - xhigh xhigh xhigh"),
        ("nemotron3", r"effort: (\w+)", "low low low - - - -"),
    ],
)
async def test_each_effort_gets_the_nearest_level_in_order(gateway_of, name, pattern, levels):
    async with gateway_of(name) as gateway:
        found = []
        for effort in ("none", "minimal", "low", "medium", "high", "xhigh", "max"):
            await answer(gateway, reasoning_effort=effort, max_tokens=1)
            found += re.findall(pattern, gateway.prompt) or ["-"]
        assert found == levels.split()


def at_budget(budget, thought):
    """Return the possible token counts of reasoning that a budget has ended: only its last character may go beyond."""
    return range(budget, budget + 4) if budget and not thought[-1].isascii() else [budget]


@pytest.mark.parametrize("name", ["qwen3.5", "glm5.3", "minimax-m2", "minimax-m3", "deepseek-v4"])
async def test_reasoning_is_switched_off_and_bounded(gateway_of, name, monkeypatch):
    """The random model would reason up to the token limit, of which the reserve would take all."""
    monkeypatch.setattr("dsd_client.chat.request.keeps_reserve", lambda *_, **__: False)
    switches = [{"thinking": {"type": "disabled"}}, {"enable_thinking": False}, {"reasoning_effort": "none"}]
    async with gateway_of(name) as gateway:
        for fields, most in [*((switch, 0) for switch in switches), ({"reasoning": {"max_tokens": 7}}, 7)]:
            body = await gateway.post(CHAT, **ASKED | fields | {"max_tokens": 16})
            thought = body["choices"][0]["message"].get("reasoning_content")
            assert body["usage"]["completion_tokens_details"]["reasoning_tokens"] in at_budget(most, thought), fields
            assert body["choices"][0]["message"]["content"], fields
        thinking = {"type": "enabled", "budget_tokens": 5}
        # A random draw may be a second closing tag, which rightly turns the text before it into reasoning.
        fields = {"messages": ASKED["messages"], "thinking": thinking, "max_tokens": 16, "temperature": 0}
        events = await gateway.events("/v1/messages", **fields)
        assert [event["content_block"]["type"] for event in events if "content_block" in event] == ["thinking", "text"]
        thought = "".join(event.get("delta", {}).get("thinking", "") for event in events)
        assert events[-2]["usage"]["output_tokens_details"]["thinking_tokens"] in at_budget(5, thought)


async def test_harmony_reasoning_is_switched_off_and_bounded(gateway_of):
    final = "<|channel|>final<|message|>Hi."
    async with gateway_of("gpt-oss") as gateway:
        for output, fields, masked in [
            (ANALYSIS + final, {"thinking_token_budget": 3}, ""),
            (ANALYSIS + final, {"thinking_token_budget": 2}, "."),
            (ANALYSIS * 2 + final, {"thinking_token_budget": 9}, "analysis"),
            (ANALYSIS + final, {"reasoning_effort": "none"}, "Hm."),
        ]:
            await answer(gateway, output, **fields)
            assert gateway.client.masked.partition("<")[0] == masked
            assert bool(gateway.client.masked) == bool(masked)
