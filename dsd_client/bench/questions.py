"""Evaluation sets with graders: synthetic word problems, GSM8K questions and HumanEval functions."""

import ast
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, read_text
from dsd_engine.weights.toy_model.word_problems import DataSplit, draw, final_number, is_correct

_BETWEEN_THOUSANDS = re.compile(r"(?<=\d),(?=\d{3})")

Judge = Callable[[str], bool]
"""A grader, which tests whether a completion of its prompt is correct."""


@dataclass(frozen=True, slots=True)
class EvalSet:
    """A named evaluation set. `judges` maps each prompt that can be graded to its grader."""

    name: str
    prompts: Sequence[str]
    judges: Mapping[str, Judge]

    @property
    def prose(self) -> frozenset[str]:
        """The prompts that cannot be graded. They are a user's messages, and belong in the chat template."""
        return frozenset(self.prompts).difference(self.judges)

    def right(self, prompts: Sequence[str], texts: Sequence[str]) -> list[bool] | None:
        """Grade each text as the completion of its prompt. Return None unless every prompt has a grader."""
        if not self.judges.keys() >= set(prompts):
            return None
        return [self.judges[prompt](text) for prompt, text in zip(prompts, texts, strict=True)]


def synthetic_problems(count: int, seed: int = 1) -> EvalSet:
    """Generate `count` word problems that are held out from the embedded target model's training data."""
    rng = Random(seed)
    problems = [draw(rng, DataSplit.HELD_OUT) for _ in range(count)]
    judges = {problem.prompt: partial(is_correct, problem) for problem in problems}
    return EvalSet("made-up word problems", [problem.prompt for problem in problems], judges)


def read_eval_set(path: Path, limit: int | None = None) -> EvalSet:
    """Load an evaluation set from a JSON Lines file.

    GSM8K is graded by the final number. HumanEval is graded only by whether the code parses as Python, apart from its last
    line. Any other line is prose.
    """
    records = read_records(path, limit)
    judges = {prompt: judge for prompt, record in records if (judge := _judge(prompt, record)) is not None}
    return EvalSet(path.stem, [prompt if prompt in judges else _message(prompt, record) for prompt, record in records], judges)


def _message(prompt: str, record: Any) -> str:
    """Return a question without the format that `_record` gives it, since the chat template supplies one."""
    match record:
        case {"question": str(question)} if prompt == _in_format(question):
            return question
        case _:
            return prompt


def _in_format(question: str) -> str:
    return f"Question: {question}\nAnswer:"


def _judge(prompt: str, record: Any) -> Judge | None:
    match record:
        case {"question": str(), "answer": str(answer)}:
            number = _final_number(answer)
            return None if number is None else lambda text: _final_number(text) == number
        case {"prompt": str(), "entry_point": str()}:
            return lambda text: _parses(prompt + text)
        case _:
            return None


def _final_number(text: str) -> int | None:
    return final_number(_BETWEEN_THOUSANDS.sub("", text))


def _parses(program: str) -> bool:
    """Test whether a program parses as Python, with or without its last line, which may be truncated."""
    for text in (program, program.rsplit("\n", 1)[0]):
        try:
            ast.parse(text)
        except (SyntaxError, ValueError, RecursionError, MemoryError):
            continue
        return True
    return False


def read_prompts(path: Path, limit: int | None = None) -> list[str]:
    """Load the first `limit` prompts of a JSON Lines file.

    Each line is a string, or an object with `prompt` (HumanEval), `text`, `turns` (MT-Bench) or `question` (GSM8K). A question
    is put in the format that the embedded models were trained on. Raises UsageError for an unreadable, empty or malformed file.
    """
    return [prompt for prompt, _ in read_records(path, limit)]


def read_records(path: Path, limit: int | None = None) -> list[tuple[str, Any]]:
    """Load the first `limit` (prompt, parsed line) pairs of a JSON Lines file. Raises UsageError for an unusable file."""
    try:
        lines = read_text(path).split("\n")
    except NotText as error:
        raise UsageError(f"{path} cannot be read: {error}", SAVE_AS_UTF_8) from None
    except OSError as error:
        raise UsageError(f"{path} cannot be read ({error})", "name a file of JSON lines") from None
    filled = ((number, line) for number, line in enumerate(lines, 1) if line.strip()[:1] not in ("", "#"))
    records = [_record(line, f"{path}, line {number}") for number, line in islice(filled, limit)]
    if not records:
        raise UsageError(f"{path} has no prompts", "write one per line, as JSON")
    return records


def _record(line: str, where: str) -> tuple[str, Any]:
    try:
        record: Any = json.loads(line)
    except (ValueError, RecursionError):
        raise UsageError(f"{where} is not JSON", "write a string, or an object with prompt, text or question") from None
    match record:
        case str(text) | {"prompt": str(text)} | {"text": str(text)} | {"turns": [str(text), *_]} if text:
            return text, record
        case {"question": str(question)} if question:
            return _in_format(question), record
        case _:
            raise UsageError(f"{where} holds no prompt", "write a string, or an object with prompt, text or question")
