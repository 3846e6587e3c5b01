"""Puts the glyphs of Arabic, Hebrew and Indic scripts in order by position, since PDFium's order and spaces are wrong."""

import functools
import re
import unicodedata
from itertools import pairwise

from dsd_client.chat.documents.pdf_page.bidi import RIGHT_TO_LEFT
from dsd_client.chat.documents.pdf_page.lines import Gap, Span

SHAPED = re.compile("[\u0590-\u109f\u1780-\u17ff\ufb1d-\ufdff\ufe70-\ufefc]")
MIN_SPACE_EMS = 0.2
"""A gap that parts words. Fonts have spaces of about 0.25 em."""
ARABIC_LIGATURES = range(0xFB50, 0xFEFD)


def cluster_text(characters: list[tuple[str, float]]) -> str:
    """Return the text of a glyph that stands for several characters, given each with its left edge in PDFium's order."""
    text = "".join(character for character, _ in characters)
    if not RIGHT_TO_LEFT.search(text):
        return text
    if len({left for _, left in characters}) > 1:  # The text is an ActualText, which PDFium lays out from the right.
        text = "".join(character for character, _ in sorted(characters, key=lambda each: -each[1]))
    elif text not in _ligatures() or text[::-1] in _ligatures():  # PDFium reverses all but those that it expands itself.
        text = text[::-1]
    return "".join(sorted(text, key=_is_mark))


def arrange_clusters(clusters: list[Span]) -> list[Span]:
    """Return a line's clusters from left to right, with marks joined to their letters, and gaps in place of spaces."""
    if any(RIGHT_TO_LEFT.search(cluster.text) for cluster in clusters):
        clusters = sorted(_join_marks(clusters), key=lambda cluster: cluster.middle)
    right = clusters[0].right
    for before, cluster in pairwise(clusters):
        if before.text == " ":
            cluster.gap = Gap.SPACE
        elif cluster.gap is not Gap.SPACE:
            cluster.gap = Gap.JUMP if cluster.left - right > MIN_SPACE_EMS * cluster.size else Gap.NONE
        right = max(right, cluster.right)
    return [cluster for cluster in clusters if cluster.text != " "]


def _join_marks(clusters: list[Span]) -> list[Span]:
    marks = [cluster for cluster in clusters if _is_mark(cluster.text[0])]
    others = [cluster for cluster in clusters if not _is_mark(cluster.text[0])]
    letters = [cluster for cluster in others if cluster.text != " "]
    if not letters:
        return clusters
    for mark in marks:
        min(letters, key=lambda letter: abs(letter.middle - mark.middle)).text += mark.text
    return others


def _is_mark(character: str) -> bool:
    return unicodedata.category(character) == "Mn"


@functools.cache
def _ligatures() -> frozenset[str]:
    return frozenset(unicodedata.normalize("NFKC", chr(code)) for code in ARABIC_LIGATURES)
