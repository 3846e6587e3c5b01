"""Escape sequences in the strings of a call in Python, however the text is cut into tokens."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsd_client.processing.output.tool_calls.python_arguments import PythonArguments


def read(source, step):
    """Return the arguments of a call whose text after the opening parenthesis arrives `step` characters at a time."""
    reader, emitted, held = PythonArguments(), "", ""
    for start in range(0, len(source), step):
        fragment, held = reader.take(held + source[start : start + step])
        emitted += fragment
    assert reader.is_complete
    return json.loads(emitted.encode())


@settings(max_examples=60, derandomize=True, deadline=None)
@given(st.text(), st.sampled_from([repr, ascii]), st.integers(1, 12))
def test_a_string_that_python_has_written_is_read_back(text, write, step):
    assert read(f"text={write(text)})", step) == {"text": text}


@pytest.mark.parametrize("step", [1, 100])
@pytest.mark.parametrize(
    ("source", "text"),
    [(r"\x1b[0m\x22\x5c\xe9", '\x1b[0m"\\é'), (r"\U0001F600", "\U0001f600")]
    + [(each, each) for each in (r"C:\Users\xyz", r"\x4", r"\U00110000", r"\d+\1")],
)
def test_a_code_point_is_decoded_and_any_other_backslash_stands_for_itself(source, text, step):
    assert read(f"text='{source}')", step) == {"text": text}
