"""Grading of GSM8K answers."""

import re

_NUMBER = re.compile(r"(?:(?<![\w)])-)?\d+(?:,\d{3})*(?:\.\d+)?")
_ANSWER_MARK = re.compile(r"####|\\boxed|answer is")


def final_number(text: str) -> float | None:
    """Return the number that a text marks as its answer, or else its last number."""
    *before, after = _ANSWER_MARK.split(text)
    found = (_NUMBER.findall(after)[:1] if before else []) or _NUMBER.findall(text)
    return float(found[-1].replace(",", "")) if found else None
