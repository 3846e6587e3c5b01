"""The contents of a PDF that were not read, in words for the model and for the user."""

from collections.abc import Mapping, Sequence
from enum import Enum
from itertools import groupby

MAX_LISTED_RANGES = 8


class Omission(Enum):
    """Each has a note for the model, and the subject of a warning for the user."""

    SCAN = "[This page is a picture, which cannot be shown.]", "scanned text or full-page pictures"
    PICTURE = "[This page has pictures or drawings, which cannot be shown.]", "pictures or drawings"
    TICKS = "[This page has printed tick boxes or symbols, whose state cannot be read.]", "printed tick boxes or symbols"
    FONT = "[Some characters on this page cannot be read, and are missing or wrong.]", "some characters in an undecodable font"
    FORMULA = "[Formulas that are marked as unclear may lack signs, or have them out of place.]", "parts of some formulas"
    FILES = "[Files are embedded here, which cannot be shown.]", "embedded files"
    XFA = "[This PDF is an XFA form, whose fields cannot be read.]", "the fields of an XFA form"

    def __init__(self, note: str, subject: str) -> None:
        self.note, self.subject = note, subject


def warnings_for(pages: Mapping[Omission, Sequence[int]]) -> tuple[str, ...]:
    """Return one sentence for each omission, given its page numbers. One without pages concerns the whole file."""
    return tuple(f"Not read{_on_pages(pages[each])}: {each.subject}." for each in Omission if each in pages)


def _on_pages(numbers: Sequence[int]) -> str:
    if not numbers:
        return ""
    runs = [[number for _, number in run] for _, run in groupby(enumerate(numbers), key=lambda pair: pair[1] - pair[0])]
    listed = ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs[:MAX_LISTED_RANGES])
    others = sum(map(len, runs[MAX_LISTED_RANGES:]))
    return f" on {'pages' if len(numbers) > 1 else 'page'} {listed}" + (f" and {others} more" if others else "")
