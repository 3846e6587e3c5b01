"""Reading prompt files in the record formats of common data sets."""

import json
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from dsd_client.cli.bench.questions import read_questions
from dsd_core.errors import UsageError


def read_prompts(path, limit=None):
    return [question.text for question in read_questions(path, limit)]


LINES = """
"as it is"
{"task_id": "HumanEval/0", "prompt": "def one():", "test": "..."}

{"question": "How many?", "answer": "#### 3"}
{"text": "Once upon a time"}
"""
INVALID_LINES = [
    *("not JSON", "3", '{"answer": "3"}', '{"prompt": 3}', '""', "[" * 100_000, '{"messages": []}', '{"messages": ["hi"]}'),
    '{"messages": [{"role": "user"}]}',
    '{"messages": [{"role": "assistant", "content": "Paris"}]}',
    *(f'{{"question": "Why?", "answer": {answer}}}' for answer in ('" "', "[]", "{}", "true")),
]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "prompts.jsonl"
    path.write_text(LINES)
    return path


def test_the_prompt_is_read_from_each_record_format(file: Path) -> None:
    assert read_prompts(file) == ["as it is", "def one():", "Question: How many?\nAnswer:", "Once upon a time"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_utf_16_boms_and_crlf_are_accepted_in_a_prompt_file(file: Path, encoding: str) -> None:
    file.write_text('{"prompt": "How many légumes?"}\n"one more"\n', encoding, newline="\r\n")
    assert read_prompts(file) == ["How many légumes?", "one more"]


def test_lines_past_the_limit_are_not_parsed(file: Path) -> None:
    file.write_text('"one"\n"two"\nnot JSON\n')
    assert read_prompts(file, 2) == ["one", "two"]


@pytest.mark.parametrize("line", INVALID_LINES, ids=lambda line: line[:60])
def test_an_invalid_record_is_refused_with_its_line_number(file: Path, line: str) -> None:
    file.write_text(f'"fine"\n{line}\n')
    with pytest.raises(UsageError, match="line 2"):
        read_prompts(file)


def test_an_empty_undecodable_or_missing_file_is_refused(file: Path, tmp_path: Path) -> None:
    file.write_text("\n")
    with pytest.raises(UsageError, match="no prompts"):
        read_prompts(file)
    file.write_bytes(b"\xff")
    with pytest.raises(UsageError, match="cannot be read"):
        read_prompts(file)
    with pytest.raises(UsageError, match="cannot be read"):
        read_prompts(tmp_path / "nowhere")


def test_comment_lines_are_not_prompts(tmp_path: Path) -> None:
    (file := tmp_path / "prompts.jsonl").write_text('# chat\n"# a heading"\n  # "left out"\n')
    assert read_prompts(file) == ["# a heading"]


def test_any_line_is_read_or_refused_with_a_usage_error(file: Path) -> None:
    rng = Random(0)
    keys = ["messages", "role", "content", "question", "answer", "prompt", "entry_point", "raw", "turns"]

    def value(depth):
        if not depth or rng.random() < 0.4:
            return rng.choice(["user", "(a", "\ud800", "", "#### 3", 3, 1e999, None, True])
        return rng.choice([[value(depth - 1)], {key: value(depth - 1) for key in rng.sample(keys, 3)}])

    read = 0
    for _ in range(300):
        file.write_text(json.dumps({key: value(2) for key in rng.sample(keys, 3)}))
        with suppress(UsageError):
            [question] = read_questions(file)
            assert question.text or question.messages
            assert question.grader is None or question.grader("3 (a") in (True, False)
            read += 1
    assert read > 30
