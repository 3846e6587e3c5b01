"""The arguments of a call stream as they grow, and only a tag's token is a tag."""

import json

import pytest

from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.processing.output.tool_calls.parser import partial_arguments
from dsd_client.sdk.chat_answer import ChatAnswer
from dsd_engine.chat import tool_formats
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING, REASONING_TAGS

FILE = 'a "line" of <a> \\ file\n' * 5
TEXT = {"type": "string"}
SHAPES = {
    "string": (TEXT, FILE),
    "optional": ({"type": ["string", "null"]}, FILE),
    "untyped": ({}, FILE),
    "nested": ({"type": "array", "items": {"type": "object", "properties": {"new": TEXT}}}, [{"new": FILE}]),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_string_arrives_before_its_end_in_every_format(shape):
    schema, value = SHAPES[shape]
    for calls in (calls for calls in tool_formats.TEMPLATES.values() if not calls.is_name_last):
        form = OutputFormat(GPT_OSS_REASONING if calls is tool_formats.GPT_OSS else None, calls=calls)
        parser, answer = OutputParser(form, {"write": {"properties": {"text": schema}}}), ChatAnswer()
        output = calls.example("write", {"text": value})
        cut = output.rindex("file")
        for character in output[:cut]:
            answer = answer.with_parts(parser.push(character))
        assert json.dumps(partial_arguments(answer.calls[0].arguments)).count("line") == 5, calls
        answer = answer.with_parts([*parser.push(output[cut:]), *parser.flush()])
        assert json.loads(answer.calls[0].arguments) == {"text": value}, calls


def test_a_spelled_closing_tag_stays_in_the_reasoning():
    parser, parts = OutputParser(OutputFormat(REASONING_TAGS["<think>"], is_thinking=True, token_ids={"</think>": 9})), []
    for token, text in enumerate(["At </", "think", "> it", " ends.", "", "", "", "", "", "", "</think>Done."]):
        parser.note(token)  # The text of token 9 is held back until the next.
        parts += parser.push(text)
    answer = ChatAnswer().with_parts([*parts, *parser.flush()])
    assert (answer.thoughts, answer.text) == ("At </think> it ends.", "Done.")
