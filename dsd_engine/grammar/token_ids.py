"""Finds the tokens that a grammar's Lark rules name by id, as in `<[42]>`."""

import json
import re

TOKEN_SET = re.compile(r"<\[(\^?)([\d,+-]+)\]>")
"""Matches a terminal of ids and ranges of ids. With `^` it allows all other tokens."""
ID_RANGE = re.compile(r"0*(\d{1,9})(?:-\+?0*(\d{1,9}))?")


def singly_named_tokens(grammar: str, vocabulary_size: int) -> set[int]:
    """Return each token that is the only one of some terminal. A string that looks like such a terminal counts too."""
    rules = " ".join(str(part.get("lark_grammar")) for part in json.loads(grammar)["grammars"])
    tokens = set[int]()
    for negation, listed in TOKEN_SET.findall(rules):
        ranges = {range(int(first), int(last or first) + 1) for first, last in ID_RANGE.findall(listed)}
        if negation:
            ranges = _complement(ranges, vocabulary_size)
        if sum(map(len, ranges)) == 1:
            tokens.update(*ranges)
    return {token for token in tokens if token < vocabulary_size}


def _complement(ranges: set[range], size: int) -> set[range]:
    gaps, start = set[range](), 0
    for each in sorted(ranges, key=lambda each: each.start):
        gaps.add(range(start, each.start))
        start = max(start, each.stop)
    return gaps | {range(start, size)}
