"""Grades answers: by their final number, by an expected text, or by whether they continue a Python program."""

import ast
import re
from collections.abc import Callable, Sequence

_NUMBER = re.compile(r"(?:(?<![\w)])-)?\d+(?:,\d{3})*(?:\.\d+)?")
_ANSWER_MARK = re.compile(r"####|\\boxed|answer is")
_WORD_CHARACTER = r"[0-9A-Za-zÀ-ɏͰ-ӿ]"
"""A letter or digit of a script that separates its words. `\\w` would never find an answer within Chinese text."""

Grader = Callable[[str], bool]
"""Tests whether an answer, without its reasoning, is correct."""


def grader_of(expected: Sequence[str]) -> Grader:
    """Return a grader that accepts any of the `expected` answers."""
    return lambda text: any(_matches(each.strip(), text) for each in expected)


def _matches(expected: str, text: str) -> bool:
    """A number, or a solution with GSM8K's mark, must equal the final number. Other text must occur as whole words."""
    if _NUMBER.fullmatch(expected.rpartition("####")[2].strip()):
        return final_number(text) == final_number(expected)
    words = r"\s+".join(map(re.escape, expected.split()))
    flags = re.IGNORECASE if len(expected) > 1 else re.NOFLAG  # The choice "A" is not the article "a".
    return re.search(f"(?<!{_WORD_CHARACTER}){words}(?!{_WORD_CHARACTER})", text, flags) is not None


def final_number(text: str) -> float | None:
    """Return the number that a text marks as its answer, or else its last number."""
    *before, after = _ANSWER_MARK.split(text)
    found = (_NUMBER.findall(after)[:1] if before else []) or _NUMBER.findall(text)
    return float(found[-1].replace(",", "")) if found else None


def continues_program(start: str, text: str) -> bool:
    """Test whether `start` and `text` parse as Python, with or without the last line, which may be truncated."""
    program = start + text
    for each in (program, program.rsplit("\n", 1)[0]):
        try:
            ast.parse(each)
        except (SyntaxError, ValueError, RecursionError, MemoryError):
            continue
        return True
    return False
