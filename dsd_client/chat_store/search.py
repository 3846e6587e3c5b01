"""Finds a query's words in a chat as a reader sees them: in any case and Unicode form, and within any Markdown.

There is no index, since one would reveal the words of encrypted chats, and keep deleted ones.
"""

import re
import unicodedata
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from markdown_it import MarkdownIt

from dsd_client.chat_store.literal_text import literal_text
from dsd_client.chat_store.records import Chat, ChatHeader

EXCERPT_MARGIN = 40
"""The characters of an excerpt on each side of the match."""
LOOKALIKES = {
    "'": re.compile("[\u2018-\u201b\u02bc\u2032]"),
    '"': re.compile("[\u201c-\u201f]"),
    "-": re.compile("[\u2010-\u2015\u2212]"),
    "": re.compile("[\u00ad\u200b-\u200f\u2060\ufe0f\ufeff]"),
}
"""The typographic apostrophes, quotation marks and dashes that NFKC keeps, and invisible characters, by what a keyboard has."""
MARKUP = re.compile(r"[*_`~\\]+")
"""The markup that Markdown may put within a word. It includes the backslash of JSON's escapes."""
_PARSER = (
    MarkdownIt("commonmark", {"html": False}).enable(["strikethrough", "table"]).use(literal_text).disable("link_addresses")
)


@dataclass(frozen=True, slots=True)
class SearchHit:
    """A chat that has all words of a query, and the place that has the most of them."""

    header: ChatHeader
    turn_id: str | None
    """The turn with the match, or None for a match in the title."""
    excerpt: str


@dataclass(frozen=True, slots=True)
class _Passage:
    turn_id: str | None
    text: str
    is_markdown: bool = False


class Query:
    """The words to search for. They may stand apart, and in any order. Quotation marks around them are ignored."""

    def __init__(self, text: str) -> None:
        typed = _folded(text).split()
        self._words = [word.strip('"') or word for word in typed]
        self._phrase = " ".join(self._words)

    def may_be_in(self, sources: Iterable[str]) -> bool:
        """Return False if these texts, which may be encoded as JSON, certainly lack a word."""
        bare = MARKUP.sub("", _folded("\n".join(sources)))
        return all(MARKUP.sub("", word) in bare for word in self._words)

    def find(self, chat: Chat) -> SearchHit | None:
        """Return the best place in any version of a chat, or None unless the chat has every word."""
        found = [(passage, self._parts_in(passage)) for passage in _passages(chat)]
        if not self._words or not {part for _, parts in found for part in parts}.issuperset(self._words):
            return None
        passage, parts = max(found, key=lambda each: len(each[1]))
        return SearchHit(chat.header, passage.turn_id, _excerpt(passage, parts[0]))

    def _parts_in(self, passage: _Passage) -> list[str]:
        """Return those of the whole phrase and its words that a passage has."""
        text = _folded(_one_line(passage.text))
        bare = MARKUP.sub("", text) if passage.is_markdown else ""
        return [part for part in (self._phrase, *self._words) if part in text or part in bare]


def _passages(chat: Chat) -> Iterator[_Passage]:
    """Yield the searched texts, those of the version that is shown first. The title is last, since it repeats a message."""
    for turn in {turn.id: turn for turn in (*chat.path, *chat.turns)}.values():
        yield _Passage(turn.id, turn.prompt)
        yield _Passage(turn.id, turn.answer.content.text, is_markdown=True)
        yield from (_Passage(turn.id, attachment.name) for attachment in turn.attachments)
    yield _Passage(None, chat.header.title)


def _excerpt(passage: _Passage, part: str) -> str:
    """Return the text around `part` as it is shown, or as its source if only that has it, as with a link's address."""
    text = _one_line(_rendered(passage.text) if passage.is_markdown else passage.text)
    if part not in _folded(text):
        text = _one_line(passage.text)
    folded_start = _folded(text).find(part)
    # Folding changes lengths: ß becomes two letters, and a letter with a separate accent one.
    start = bisect_right(range(len(text)), folded_start, key=lambda end: len(_folded(text[: end + 1])))
    return text[max(0, start - EXCERPT_MARGIN) : start + len(part) + EXCERPT_MARGIN].strip()


def _rendered(markdown: str) -> str:
    blocks = (block.children or [block] for block in _PARSER.parse(markdown))
    return " ".join("".join(" " if each.type.endswith("break") else each.content for each in tokens) for tokens in blocks)


def _one_line(text: str) -> str:
    return " ".join(text.split())


def _folded(text: str) -> str:
    if not text.isascii():
        text = unicodedata.normalize("NFKC", text)
        for plain, lookalike in LOOKALIKES.items():
            text = lookalike.sub(plain, text)
    return text.casefold()
