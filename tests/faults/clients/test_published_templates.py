"""Under the published chat templates, tool loops hit the prefix cache, and no history or reasoning effort is refused."""

import random

import pytest

from dsd_client.chat.messages import Message, to_template_messages
from dsd_client.chat.rendering import Ending, render_chat, render_with_offsets
from dsd_client.processing.reasoning_effort import LEVELS, reasoning_variables
from dsd_engine.chat.sandbox import render
from tests.client.chat.tool_loops import TOOLS, check_tool_loop
from tests.faults.clients.published_templates import LLAMA_CPP, TRL, published_templates
from tests.scale import count

pytestmark = pytest.mark.faults("agents")

HISTORIES_PER_TEMPLATE = count(5, 5, 15)
NOT_FOR_TEXT_CHATS = ("-tts", "translategemma", "idefics2", "idefics3", "llava_next", "smolvlm")
"""Templates that take only media or lists of parts."""
KEEP_ONLY_THE_LAST_REASONING = ("LFM2.5-VL", "lfm2_2_5_v4", "lfm2_2_5_vl_v2")
"""Templates that by design drop a step's reasoning at the next step, unless `keep_past_thinking` is set."""
ENDS_WITH_INSTRUCTIONS = "CohereForAI-c4ai-command-r-plus-tool_use"
"""A template that puts a long instruction after the last message, which no later prompt can start with."""


class Template:
    """The part of a tokenizer that renders chats."""

    def __init__(self, name, source):
        self.chat_template = source
        self._variables = {"keep_past_thinking": True} if name in KEEP_ONLY_THE_LAST_REASONING else {}

    def apply_chat_template(self, messages, tokenize, **options):
        return render(self.chat_template, messages, bos_token="<s>", eos_token="</s>", **self._variables, **options)


@pytest.fixture(scope="module", params=[TRL, LLAMA_CPP])
def templates(request, pytestconfig):
    sources = published_templates(request.param, pytestconfig.cache)
    names = [name for name in sources if not any(part in name for part in NOT_FOR_TEXT_CHATS)]
    assert len(names) > 70
    return {name: Template(name, sources[name]) for name in names}


def check_all(templates, check):
    """Run `check(template, name)` for each template, and report all that fail."""
    failures = []
    for name, template in templates.items():
        try:
            check(template, name)
        except Exception as error:
            failures.append(f"{name}: {error}")
    print(f"{len(templates)} templates")
    assert not failures, "\n".join(failures)


def test_each_step_of_a_tool_loop_starts_with_the_prompt_of_the_step_before(templates):
    check_all({name: each for name, each in templates.items() if name != ENDS_WITH_INSTRUCTIONS}, check_tool_loop)


def test_every_reasoning_effort_is_accepted(templates):
    def check(template, name):
        for effort in LEVELS:
            variables = reasoning_variables(effort != "none", effort)
            assert "Ahoy" in render_chat(template, [{"role": "user", "content": "Ahoy"}], TOOLS, variables, Ending.NEW_TURN)

    check_all(templates, check)


def test_the_first_and_the_latest_question_are_located(templates):
    def check(template, name):
        texts = {"system": "Say hi.\n", "user": "hi", "assistant": "hi there"}
        messages = [*({"role": role, "content": text} for role, text in texts.items()), {"role": "user", "content": "a"}]
        text, offsets = render_with_offsets(template, messages, TOOLS, {}, Ending.NEW_TURN)
        for index, offset in ((1, offsets.first_question), (3, offsets.latest_question)):
            edited = [*messages[:index], {"role": "user", "content": "Ahoy"}, *messages[index + 1 :]]
            assert offset == render_chat(template, edited, TOOLS, {}, Ending.NEW_TURN).index("Ahoy"), text

    check_all(templates, check)


def damaged_history(rng):
    """Return messages with blank texts, broken arguments, results without calls and calls without results."""
    messages = []
    for _ in range(rng.randint(1, 6)):
        message = {"role": rng.choice(["system", "user", "assistant", "assistant", "tool", "tool"])}
        message["content"] = rng.choice([None, "", " \n", [], "Text.", "Text.", [{"type": "image_url"}]])
        if message["role"] == "tool":
            message["tool_call_id"] = rng.choice([None, "a", "b"])
        elif message["role"] == "assistant":
            arguments = rng.choices(['{"path": "x"}', '{"path": "x', "", "null", "[7]", '{"path": null}'], k=rng.randrange(3))
            functions = [{"name": rng.choice(["cat", "gone"]), "arguments": each} for each in arguments]
            message["tool_calls"] = [{"id": rng.choice([None, "a", "b"]), "function": each} for each in functions]
            message["reasoning_content"] = rng.choice([None, "Hm."])
        messages.append(message)
    return messages


def test_a_damaged_history_is_rendered(templates):
    def check(template, name):
        rng = random.Random(name)
        for _ in range(HISTORIES_PER_TEMPLATE):
            history = damaged_history(rng)
            messages = to_template_messages([Message.model_validate(message) for message in history])
            try:
                assert render_chat(template, messages, rng.choice([TOOLS, ()]), {}, Ending.NEW_TURN)
            except Exception as error:
                raise AssertionError(f"{error}: {messages}") from error

    check_all(templates, check)
