"""Finds a text in a chat. There is no index, since one would reveal the words of encrypted chats, and keep deleted ones."""

from collections.abc import Iterator

from dsd_client.chat_store.records import Chat, SearchHit

EXCERPT_MARGIN = 40
"""The characters of an excerpt on each side of the match."""


def find_text(chat: Chat, query: str) -> SearchHit | None:
    """Return the first place in any version of a chat that has `query`, literally but in any case."""
    wanted = query.casefold()
    for turn_id, text in _texts(chat):
        folded = text.casefold()
        if (at := folded.find(wanted)) >= 0:
            start = at if len(folded) == len(text) else _unfolded_offset(text, at)
            excerpt = text[max(0, start - EXCERPT_MARGIN) : start + len(query) + EXCERPT_MARGIN]
            return SearchHit(chat.header, turn_id, " ".join(excerpt.split()))
    return None


def _texts(chat: Chat) -> Iterator[tuple[str | None, str]]:
    """Yield the searched texts with the ids of their turns, those of the version that is shown first."""
    yield None, chat.header.title
    for turn in {turn.id: turn for turn in (*chat.path, *chat.turns)}.values():
        yield turn.id, turn.prompt
        yield turn.id, turn.answer.content.text
        yield from ((turn.id, attachment.name) for attachment in turn.attachments)


def _unfolded_offset(text: str, folded_offset: int) -> int:
    """Return the offset in `text` for one in its casefold, in which a letter such as ß has become two."""
    for offset, character in enumerate(text):
        folded_offset -= len(character.casefold())
        if folded_offset < 0:
            return offset
    return len(text)
