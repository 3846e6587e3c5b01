"""Restores the reading order of right-to-left text, which a PDF stores as it is displayed.

This inverts the Unicode Bidirectional Algorithm (UAX #9) for text without explicit embeddings. A unit is a letter with its
marks, a ligature, or any other text whose own order is right.
"""

import re
import unicodedata
from collections.abc import Sequence
from itertools import groupby

RIGHT_TO_LEFT = re.compile("[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc]")
LETTER = re.compile(r"[^\W\d_]")
BRACKETS = {bracket: pair for pair in ("()", "[]", "{}") for bracket in pair}
KINDS = {"L": "L", "R": "R", "AL": "R", "EN": "1", "AN": "1", "CS": ",", "ES": "-", "ET": "%"}
"""One character for each bidirectional class, so that patterns can match them. All other classes are neutral."""


def is_mostly_right_to_left(text: str) -> bool:
    letters = len(RIGHT_TO_LEFT.findall(text))
    return letters > 0 and 2 * letters > len(LETTER.findall(text))


def reading_order(units: Sequence[str], is_page_right_to_left: bool) -> list[tuple[int, str]]:
    """Return the index and the text of each unit in reading order, given the units from left to right."""
    kinds = _kinds(units)
    letters = re.sub("[^LR]", "", kinds)
    ends = letters[:1] + letters[-1:]
    if ends == "RR" or is_mostly_right_to_left("".join(units)) or (is_page_right_to_left and "R" in ends):
        runs = [(0, len(units))]
    else:
        runs = [match.span() for match in re.finditer("R(?:[^L]*R)?", kinds)]
    # Latin words, with what stands between them and the numbers after them, keep their order. So do the digits of a number.
    kinds = re.sub("L(?:[^R]*[L1])?|1+", lambda match: "L" * len(match[0]), kinds)
    order = list(enumerate(units))
    for start, end in runs:
        pieces = groupby(order[start:end], key=lambda unit: kinds[unit[0]] == "L")
        reversed_pieces = [list(piece) if keeps_order else list(piece)[::-1] for keeps_order, piece in pieces][::-1]
        order[start:end] = _face_brackets([unit for piece in reversed_pieces for unit in piece])
    return order


def _kinds(units: Sequence[str]) -> str:
    """Return each unit's kind. The separators and signs of a number count as its digits."""
    classes = [unicodedata.bidirectional(unit[0]) for unit in units]
    number = "1+(?:,1+)*" if "AL" in classes else "%*1+(?:[,-]1+)*%*"
    kinds = "".join(KINDS.get(name, " ") for name in classes)
    return re.sub(number, lambda match: "1" * len(match[0]), kinds)


def _face_brackets(order: list[tuple[int, str]]) -> list[tuple[int, str]]:
    """Turn each bracket towards its word. Some writers store a mirrored bracket's shape, and others its meaning."""
    texts = [" ", *(text for _, text in order), " "]
    faced = []
    for (index, text), before, after in zip(order, texts, texts[2:], strict=False):
        opens, closes = before == " ", after in " .,:;!?،؛؟"
        if text in BRACKETS and opens != closes:
            text = BRACKETS[text][closes]
        faced.append((index, text))
    return faced
