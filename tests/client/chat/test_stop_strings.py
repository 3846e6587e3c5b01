"""Stop strings end free text, and nothing else."""

import json

import pytest

from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.sdk.chat_answer import ChatAnswer
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING, REASONING_TAGS
from dsd_engine.chat.tool_formats import GPT_OSS, TAGGED, TEMPLATES

THINKING = OutputFormat(REASONING_TAGS["<think>"], calls=TAGGED)
ARGUMENTS = {"text": "one END\ntwo"}
CALL = TAGGED.example("write", ARGUMENTS)


def scanned(form, output, stop):
    """Return reasoning, content, the arguments of the calls, and whether a stop string was found."""
    scanner, reader = OutputStructure(form).stop_scanner(stop), OutputParser(form)
    text = "".join(scanner.push(output[start : start + 3]) for start in range(0, len(output), 3)) + scanner.flush()
    assert output.startswith(text) if scanner.stopped else text == output
    answer = ChatAnswer().with_parts([*reader.push(text), *reader.flush()])
    return answer.thoughts, answer.text, [json.loads(call.arguments) for call in answer.calls], scanner.stopped


def test_stop_strings_do_not_cut_tool_calls():
    for form in TEMPLATES.values():
        stop = ["END", "\n", "}", "<", "write", form.tag, form.closes]
        assert scanned(OutputFormat(calls=form), form.example("write", ARGUMENTS), stop) == ("", "", [ARGUMENTS], False)


@pytest.mark.parametrize(
    ("output", "stop", "expected"),
    [
        ("<think>\na\n\nb\n</think>\n\nyes\n\nno", "\n\n", ("a\n\nb", "yes", [], True)),
        ("<think>a</think>yes", "</think>", ("a", "yes", [], False)),
        ("<think>a END", "END", ("a END", "", [], False)),
        ("<thin END", "END", ("", "<thin ", [], True)),
        ("yes\n", "\n", ("", "yes", [], True)),
        ("a <tools> b", "<to", ("", "a ", [], True)),
        (f"well END {CALL}", "END", ("", "well ", [], True)),
        (f"{CALL}\n{CALL}\nso END no", "END", ("", "so ", [ARGUMENTS] * 2, True)),
        (f"E{CALL}ND", "END", ("", "END", [ARGUMENTS], False)),
    ],
)
def test_stop_strings_match_only_in_free_text(output, stop, expected):
    assert scanned(THINKING, output, [stop]) == expected


def test_reasoning_that_the_prompt_opened_and_channel_names_are_not_searched():
    form = OutputFormat(GPT_OSS_REASONING, True, GPT_OSS_REASONING.content, GPT_OSS)
    output = f"final{GPT_OSS_REASONING.closes}{GPT_OSS_REASONING.content}a final b"
    assert scanned(form, output, ["final"]) == ("final", "a ", [], True)
