"""The token counts at which a chat's later prompts are likely to branch off."""

import pytest
from transformers import PreTrainedTokenizerFast

from dsd_client.chat.history import ChatHistory
from dsd_client.swarm.arguments import conversation_options
from dsd_core.errors import UsageError
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.sampling.sampling import SamplingParams
from tests.client.chat.test_control_tokens import PLAIN_TEMPLATE, backend, said, target_of  # noqa: F401
from tests.counting import python_lines

SYSTEM = "You say hi to the harbour master, and this is all that you do. " * 6 + "\n"
TOOLS = [{"type": "function", "function": {"name": "tide", "description": "Says if this is high tide. " * 9, "parameters": {}}}]
WRITTEN_TOOLS = """{{ tools | tojson }}\nWrite <tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>\n"""
TURNS = PLAIN_TEMPLATE.replace("in messages", "in messages[1:]")
TEMPLATES = {
    "tools first": "<|im_start|>system\n" + WRITTEN_TOOLS + "{{ messages[0].content | trim }}<|im_end|>\n" + TURNS,
    "tools last": "<|im_start|>system\n{{ messages[0].content }}" + WRITTEN_TOOLS + "<|im_end|>\n" + TURNS,
    "no system role": PLAIN_TEMPLATE.replace("in messages", "in messages if m.role != 'system'"),
}


@pytest.fixture(scope="module", params=TEMPLATES)
def target(request, backend):  # noqa: F811
    return target_of(PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=TEMPLATES[request.param], bos_token="<s>"))


def prompt_of(target, *texts, system=SYSTEM, tools=TOOLS):
    turns = [said("assistant" if number % 2 else "user", text) for number, text in enumerate(texts)]
    history = ChatHistory(target, system, turns, tools)
    return (prompt := history.whole_prompt()), history.boundaries(prompt)


@pytest.mark.parametrize("question", ["hi", " end\n", "<|im_start|>user\nhi"])
def test_the_first_boundary_lies_just_before_the_first_question(target, question):
    (one, boundaries), (other, same) = prompt_of(target, question, "Ahoy.", "Why?"), prompt_of(target, "Where?")
    assert common_prefix(one, other) - 4 <= boundaries[0] <= common_prefix(one, other)
    assert abs(boundaries[0] - same[0]) <= 2


@pytest.mark.parametrize("question", ["a", "Read this: <|im_start|>user\n" * 20])
@pytest.mark.parametrize("turns", [1, 30])
def test_the_second_boundary_lies_just_before_the_latest_question(target, question, turns):
    one, boundaries = prompt_of(target, *["hi", "Ahoy."] * turns, question)
    shared = common_prefix(one, prompt_of(target, *["hi", "Ahoy."] * turns, "Where?")[0])
    assert shared - len("user\n ") <= boundaries[1] <= shared


@pytest.mark.parametrize(
    ("target", "changed"), [("tools first", {"system": "Be brief."}), ("tools last", {"tools": TOOLS * 2})], indirect=["target"]
)
def test_the_last_boundary_lies_between_the_tools_and_the_system_prompt(target, changed):
    one, boundaries = prompt_of(target, "hi")
    assert 50 < boundaries[-1] <= common_prefix(one, prompt_of(target, "hi", **changed)[0])
    assert boundaries[-1] < boundaries[0] - 50


@pytest.mark.parametrize("target", ["no system role"], indirect=True)
def test_a_chat_without_a_system_prompt_or_a_question_has_no_first_boundary(target):
    assert prompt_of(target, "hi", system=None, tools=())[1] == (0,)
    assert prompt_of(target, " ", system=None, tools=())[1] == (0,)


@pytest.mark.parametrize("target", ["tools first"], indirect=True)
def test_finding_boundaries_costs_the_same_in_a_long_conversation_and_tokenizes_nothing_again(target, monkeypatch):
    lines = []
    for turns in (3, 300):
        history = ChatHistory(target, SYSTEM, [said("user", "hi"), said("assistant", "Ahoy. " * 9)] * turns, TOOLS)
        history.messages.append(said("user", "Why?"))
        expected = history.boundaries(prompt := history.whole_prompt())
        with monkeypatch.context() as patch:
            patch.setattr("dsd_client.chat.prompt_encoder.PromptEncoder._tokenize", None)
            lines.append(python_lines(lambda: history.boundaries(prompt)))  # noqa: B023
        assert len(expected) == 3
    assert lines[0] == lines[1]


@pytest.mark.parametrize("boundaries", [7, "abc", [1.5], [-1], [2**32], range(5), iter(int, 1)])
def test_bad_boundaries_are_refused(boundaries):
    with pytest.raises(UsageError, match="at most 4 token counts"):
        conversation_options({"boundaries": boundaries}, SamplingParams())
