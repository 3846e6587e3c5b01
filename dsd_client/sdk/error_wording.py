"""Rewrites the command line's flags in an error as the arguments of `Client`."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from dsd_core.errors import DsdError, ErrorText

_CLIENT_FLAG = re.compile(
    r"(?<![\w-])--(join|model|drafter|timeout|data-dir|insecure-loopback|audit|trust|mmproj|image-max-tokens)(?![\w-])"
    r"(?: (HOST:PORT|CODE@HOST|recall:FILE))?"
)
_ABOUT_A_COMMAND = re.compile(r"\b(re)?start\b|\b(each|all)\b.* --|\bdsd[ -][\w -]*--")
"""Matches a clause about starting nodes or about a command. Their flags have the same names, and stay flags."""


@contextmanager
def naming_arguments() -> Iterator[None]:
    """Reword any DsdError that leaves the block. Its class, code and partial output stay."""
    try:
        yield
    except DsdError as error:
        text = ErrorText.of(error)
        if _CLIENT_FLAG.search(text):
            error.args = (ErrorText(*map(_with_arguments, (text.cause, *text.remedies))),)
        raise


def _with_arguments(text: str) -> str:
    pieces = text.split("`")  # Every second one is a quoted command.
    pieces[::2] = ["; ".join(map(_reworded_clause, piece.split("; "))) for piece in pieces[::2]]
    return "`".join(pieces)


def _reworded_clause(clause: str) -> str:
    return clause if _ABOUT_A_COMMAND.search(clause) else _CLIENT_FLAG.sub(_argument, clause)


def _argument(flag: re.Match[str]) -> str:
    name, value = flag[1].replace("-", "_"), flag[2]
    return f'`{name}="{value}"`' if value else f"`{name}=`"
