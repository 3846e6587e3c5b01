"""Assistant turns rendered by the published chat templates pass the grammar and are parsed."""

import json
from dataclasses import replace

import numpy as np
import pytest

from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.output.output_format import detect_reasoning_format, tag_ids
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.processing.reasoning_effort import reasoning_variables, with_accepted_effort
from dsd_client.sdk.chat_answer import ChatAnswer
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat.generation_settings import sampling_defaults
from dsd_engine.chat.support import chat_support, tool_support
from dsd_engine.chat.template import apply_template
from dsd_engine.chat.tool_formats import detect_tool_format
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.vocabulary import read_vocabulary
from tests.client.chat.family_turns import Model
from tests.client.chat.test_call_formats import TOOLS
from tests.conftest import build_tokenizer
from tests.faults.clients.published_templates import LLAMA_CPP, TRL, published_templates

pytestmark = pytest.mark.faults("agents")

MUSE = ["<|start|>", "<|message|>", "<|eom|>"], "<|eot|>"
DEEPSEEK = ["<think>", "</think>", "｜DSML｜"], "<｜end▁of▁sentence｜>"
HY3_TAGS = ("think", "tool_calls", "tool_call", "tool_sep", "arg_key", "arg_value")
HY3 = [f"<{slash}{tag}:opensource>" for tag in HY3_TAGS for slash in ("", "/")], "<｜hy_eos:opensource｜>"
THINK_AND_CALL = ["<think>", "</think>", "<tool_call>", "</tool_call>"]
GLM = [*THINK_AND_CALL, "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"], "<|user|>"
CHATML = THINK_AND_CALL, "<|im_end|>\n"
TOKENS = {
    **dict.fromkeys(("muse_glimmer_v2", "muse-glimmer"), MUSE),
    **dict.fromkeys(("deepseekv4_1_flash_1017", "deepseek-ai-DeepSeek-V4-Flash-0731"), DEEPSEEK),
    **dict.fromkeys(("glm5_3_flash", "glm5_3_flash_v3"), GLM),
    **dict.fromkeys(("qwen3_5_think", "qwen3_8", "qwen3_8_v2", "nemotron_3_super"), CHATML),
    "tencent-Hy3": HY3,
    "MiniMax-M2": (["<think>", "</think>", "<minimax:tool_call>", "</minimax:tool_call>"], "[e~[\n"),
    "MiniMax-M3": (["<mm:think>", "</mm:think>", "<tool_call>", "</tool_call>", "]<]minimax[>["], "[e~[\n"),
}
"""For each template, the tags that are added to a tiny vocabulary as special tokens, and the tag that ends a turn."""


@pytest.fixture(scope="module")
def sources(pytestconfig):
    return published_templates(TRL, pytestconfig.cache) | published_templates(LLAMA_CPP, pytestconfig.cache)


def tokenizer_with(template, tags=()):
    tokenizer = build_tokenizer()
    tokenizer.add_tokens(list(tags), special_tokens=True)
    tokenizer.chat_template = template
    return tokenizer


@pytest.mark.parametrize("calls", [[], [{}], [{"of": "a<b"}, {"most": 3}]], ids=["content", "no arguments", "two calls"])
@pytest.mark.parametrize("name", TOKENS)
def test_a_rendered_turn_passes_the_grammar_and_is_parsed(sources, name, calls):
    tags, end = TOKENS[name]
    tokenizer, content = tokenizer_with(sources[name], tags), "" if calls else "Hello!"
    tools = [{"type": "function", "function": {"name": "count", "description": "Counts.", "parameters": TOOLS["count"]}}]
    called = [{"id": "a", "type": "function", "function": {"name": "count", "arguments": each}} for each in calls]
    turns = [
        {"role": "user", "content": "Hi"},
        {"role": "assistant", "reasoning_content": "Hm.", "content": content, "tool_calls": called},
    ]
    variables = with_accepted_effort(tokenizer, reasoning_variables(True, "high"))
    prompt = apply_template(tokenizer, turns[:1], tools, add_generation_prompt=True, **variables)
    output = apply_template(tokenizer, turns, tools, **variables).removeprefix(prompt).removesuffix(end)
    tokens = tokenizer.encode(output, add_special_tokens=False)

    form = replace(detect_reasoning_format(tokenizer).after(prompt), calls=detect_tool_format(tokenizer).calls)
    grammar = Grammar(completion_grammar(form, tag_ids(tokenizer), tools=TOOLS), (0,))
    assert Matcher(read_vocabulary(tokenizer, len(tokenizer)), grammar).valid_length(np.array([*tokens, 0])) == len(tokens) + 1

    text, parser = Detokenizer(tokenizer, tokenizer.encode(prompt), marks=form.marks(tokenizer)), OutputParser(form, TOOLS)
    answer = ChatAnswer().with_parts([*(part for token in tokens for part in parser.push(text.push(token))), *parser.flush()])
    assert (answer.thoughts, answer.text, [json.loads(call.arguments) for call in answer.calls]) == ("Hm.", content, calls)


@pytest.mark.parametrize(
    ("name", "architecture", "chat", "tools", "temperature"),
    [
        ("qwen3", "qwen3", True, True, 0.6),
        ("qwen3_coder", "qwen3moe", True, True, 0.0),
        ("qwen3_5_think", "qwen35", True, True, 0.6),
        ("qwen3_8", "qwen35", True, True, 1.0),
        ("gptoss", "gpt-oss", True, True, 1.0),
        ("muse_glimmer", "muse-glimmer", True, True, 1.0),
        ("tencent-Hy3", "hy_v3", True, True, 0.9),
        ("llama3_1", "llama", True, True, 0.0),
        ("gemma3", "gemma3", True, None, 0.0),
        ("glm5_3_flash", "glm5-next", True, True, 1.0),
        ("deepseek-ai-DeepSeek-V4-Flash-0731", "deepseek4", True, True, 1.0),
        ("qwen3_8_v2", "qwen4exp", True, True, 1.0),
        ("nemotron_3_super", "nemotron_h_moe", True, True, 1.0),
        ("MiniMax-M2", "minimax-m2", True, True, 1.0),
        ("MiniMax-M3", "minimax-m3", True, True, 1.0),
        ("Kimi-K3", "kimi-k3", False, False, 0.6),
    ],
)
def test_chat_and_tool_support_and_default_temperature_are_detected(sources, name, architecture, chat, tools, temperature):
    tokenizer = tokenizer_with(sources[name])
    assert (chat_support(tokenizer).understood, tool_support(tokenizer).understood) == (chat, tools)
    assert sampling_defaults({}, architecture, sources[name]).params.temperature == temperature


@pytest.mark.parametrize(("enabled", "ending"), [(None, "ai\n"), (True, "\n<mm:think>"), (False, "\n</mm:think>")])
def test_the_reasoning_switch_reaches_the_template_of_minimax_m3(sources, enabled, ending):
    tokenizer, variables = tokenizer_with(sources["MiniMax-M3"]), reasoning_variables(enabled, None)
    prompt = apply_template(tokenizer, [{"role": "user", "content": "Hi"}], add_generation_prompt=True, **variables)
    assert prompt.endswith(ending)


INKLING = ["<|message_model|>", "<|content_thinking|>", "<|content_text|>", "<|content_invoke_tool_json|>", "<|end_message|>"]
LFM = ["<think>", "</think>", "<|tool_call_start|>", "<|tool_call_end|>"]
COHERE = [f"<|{side}_{part}|>" for side in ("START", "END") for part in ("THINKING", "TEXT", "RESPONSE", "ACTION")]
KIMI = [f"<|tool_call{tag}|>" for tag in ("s_section_begin", "s_section_end", "_begin", "_argument_begin", "_end")]
TURNS = {
    "thinkingmachines-Inkling": (INKLING, "<|message_model|>", "<|content_model_end_sampling|>", True),
    "thinkingmachines-Inkling-2-Small": (INKLING, "<|message_model|>", "<|content_model_end_sampling|>", True),
    **dict.fromkeys(("LFM2.5-8B-A1B", "LFM2.5-VL"), (LFM, "assistant\n", "<|im_end|>", True)),
    **dict.fromkeys(("LFM2.5-Instruct", "LFM2-8B-A1B"), (LFM, "assistant\n", "<|im_end|>", False)),
    "LFM3": (THINK_AND_CALL, "assistant\n", "<|im_end|>", True),
    "Cohere2MoE": (COHERE, "<|CHATBOT_TOKEN|>", "<|END_OF_TURN_TOKEN|>", True),
    "CohereForAI-c4ai-command-r7b-12-2024-tool_use": (COHERE, "<|CHATBOT_TOKEN|>", "<|END_OF_TURN_TOKEN|>", True),
    "NVIDIA-Nemotron-Nano-v2": (["<think>", "</think>"], "Assistant\n", "\n<SPECIAL_12>", False),
    "Apertus-8B-Instruct": (["<|tools_prefix|>", "<|tools_suffix|>"], "<|assistant_start|>", "[forty", False),
    "Kimi-K2-Instruct": (KIMI, "assistant<|im_middle|>", "<|im_end|>", False),
    "Kimi-K2-Thinking": ([*KIMI, "<think>", "</think>"], "assistant<|im_middle|>", "<|im_end|>", True),
}
"""For each template, its tags that are tokens, the texts before and after a turn, and whether that has the reasoning."""


@pytest.mark.parametrize("name", TURNS)
def test_calls_in_the_history_are_rendered_as_the_model_must_write_them(sources, name):
    tags, opens, closes, has_reasoning = TURNS[name]
    model, calls = Model(sources[name], tags), [("count", {"most": 3, "of": "it's \"a\\b\""}), ("count_all", {})]
    called = [{"id": tool, "type": "function", "function": {"name": tool, "arguments": each}} for tool, each in calls]
    results = [{"role": "tool", "tool_call_id": tool, "content": "forty shells"} for tool, _ in calls]
    _, prompt = model.history({"role": "assistant", "reasoning_content": "Hm.", "content": "", "tool_calls": called}, *results)
    text = model.tokenizer.decode(prompt)
    assert text.count("forty shells") == 2
    tokens = model.tokens(text.rpartition("Hi")[2].partition(opens)[2].partition(closes)[0])

    form = replace(model.form(), is_thinking=False, is_closed=False)
    assert chat_support(model.tokenizer).understood
    assert model.admits(tokens, form=form), model.tokenizer.decode(tokens)
    reasoning, content, read = model.read(tokens, form)
    assert (content, read) == ("", calls)
    assert reasoning == ("Hm." if has_reasoning else "")
