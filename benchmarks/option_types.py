"""Argument types for the benchmarks' command lines."""

import argparse
import math
from collections.abc import Callable, Collection
from typing import TypeVar

Item = TypeVar("Item")


def list_of(parse: Callable[[str], Item]) -> Callable[[str], list[Item]]:
    """Return an argument type for distinct values, separated by commas."""

    def comma_separated(text: str) -> list[Item]:
        return list(dict.fromkeys(map(parse, text.split(","))))

    return comma_separated


def names_from(names: Collection[str]) -> Callable[[str], list[str]]:
    """Return an argument type for some of `names`, separated by commas."""

    def parse(text: str) -> str:
        if text not in names:
            raise argparse.ArgumentTypeError(f"{text!r} is not one of {', '.join(names)}")
        return text

    return list_of(parse)


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def not_negative(text: str) -> float:
    if not 0 <= float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of at least 0")
    return float(text)
