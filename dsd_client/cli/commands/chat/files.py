"""The saved conversations in `dsd-client chat`: listing, finding and showing them, and exporting the open one."""

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dsd_client.chat_store.errors import ChatDamaged, ChatNotFound
from dsd_client.chat_store.export import as_json, as_markdown
from dsd_client.chat_store.records import Chat, ChatHeader, Turn
from dsd_client.chat_store.saved_chats import OpenChat
from dsd_client.chat_store.search import SearchHit
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.writers import PLACES
from dsd_client.cli.terminal.screen import Screen
from dsd_client.cli.terminal.typed_paths import typed_path
from dsd_core.errors import UsageError

MAX_TITLE_CHARACTERS = 60
"""Maximum length of a conversation's title in the `/history` list, in characters."""
MAX_LISTED = 40
"""The conversations that `/history` lists, so that the newest stay on the screen of a tall terminal."""
ALL = "all"


def resume_latest(current: OpenChat, screen: Screen, *, is_shown: bool) -> None:
    """Open the latest saved conversation that can be read, if there is one."""
    for header in current.store.headers():
        try:
            current.open(header.id)
        except (ChatDamaged, ChatNotFound) as error:
            screen.note(f"{short_title(header)}: {error}.")
            continue
        if is_shown:
            show_last_turn(current.chat, screen)
        return
    screen.note("There is no saved conversation to resume; starting a new one.")


def show_last_turn(chat: Chat, screen: Screen, found_id: str | None = None) -> None:
    """Show where a chat stands, after the earlier turn `found_id` that a search has found."""
    path = chat.path
    for number, turn in enumerate(path[:-1], start=1):
        if turn.id == found_id:
            screen.note(f"[Turn {number} of {len(path)} has the text.]")
            _show_turn(chat, turn, screen)
            screen.note("[The conversation goes on from its last turn.]")
    if left_out := chat.cut.first_turn:
        screen.note(f"[To fit the context, the model sees this conversation from turn {left_out + 1} on.]")
    for turn in path[-1:]:
        _show_turn(chat, turn, screen)


def _show_turn(chat: Chat, turn: Turn, screen: Screen) -> None:
    attached = "".join(f"[{'image' if each.kind == 'image' else each.name}] " for each in turn.attachments)
    screen.note(f"> {attached}{turn.prompt.strip()}")
    text = turn.answer.content.text.strip()
    if place := chat.writers.get(turn.id):
        running = f"[This answer is still being written {PLACES[place]}. A message now would follow only what has arrived.]"
        screen.note(f"{text}\n{running}\n".lstrip())
    else:
        screen.note(f"{text or '[No answer; /retry asks again.]'}\n")


def short_title(header: ChatHeader) -> str:
    return " ".join(header.title.split())[:MAX_TITLE_CHARACTERS]


class ChatList:
    """The numbered list of `/history`. A number means what was last listed, whatever has been saved or deleted since."""

    def __init__(self, store: ChatStore) -> None:
        self._store = store
        self._listed: list[SearchHit] | None = None

    def show(self, query: str) -> str:
        """Return a line for each of the newest conversations, for `ALL`, or for those that have the words of `query`.

        Raises UsageError for a number that no conversation has as text, since it may have been meant as one of the list.
        """
        if query not in ("", ALL):
            hits = self._store.search(query, MAX_LISTED)
            if query.isdecimal() and not hits:
                raise _no_such_conversation()
            self._listed = hits
            return self._lines(hits) or "No saved conversation has that text."
        self._listed = self._all()
        if query == ALL or len(self._listed) <= MAX_LISTED:
            return self._lines(self._listed) or "There are no saved conversations yet."
        older = len(self._listed) - MAX_LISTED
        return f"{self._lines(self._listed[:MAX_LISTED])}\n{older} more: /history {ALL} lists them, and /history TEXT searches."

    def find(self, number: str) -> SearchHit | None:
        """Return the conversation with this number and the place that a search has found in it, or None for any other text."""
        listed = self._all() if self._listed is None else self._listed
        return next((hit for each, hit in enumerate(listed, start=1) if str(each) == number), None)

    def numbered(self, number: str) -> ChatHeader:
        """Return the conversation with this number. Raises UsageError."""
        if (hit := self.find(number)) is None:
            raise _no_such_conversation()
        return hit.header

    def updated(self, chat_id: str) -> int | None:
        """Return the time of a conversation's last text as it is stored now, or None if it is not stored or is damaged."""
        with suppress(ChatNotFound, ChatDamaged):
            return self._store.header(chat_id).updated
        return None

    def _all(self) -> list[SearchHit]:
        return [SearchHit(header, None, "") for header in self._store.headers()]

    def _lines(self, hits: list[SearchHit]) -> str:
        places = dict(self._store.list_state().writers)
        width = max(2, len(str(len(hits))))
        lines = []
        for number, hit in enumerate(hits, start=1):
            running = f"  [being answered {PLACES[place]}]" if (place := places.get(hit.header.id)) else ""
            lines.append(f"{number:>{width}}  {_line(hit.header)}{running}")
            if hit.excerpt not in short_title(hit.header):
                lines.append(f"{'':>{width}}    {hit.excerpt}")
        return "\n".join(lines)


def _no_such_conversation() -> UsageError:
    return UsageError("There is no such conversation", "/history lists them")


def _line(header: ChatHeader) -> str:
    try:
        updated = time.strftime("%Y-%m-%d %H:%M", time.localtime(header.updated // 1000))
    except (OverflowError, OSError, ValueError):  # An imported chat has the time of a browser's clock.
        updated = "at an unknown time"
    model = f"  ({Path(header.model).name})" if header.model else ""
    return f"{updated}  {short_title(header)}{model}"


def export(current: OpenChat, model: str, name: str) -> Path:
    """Write the conversation to a new file, and return its path. Raises UsageError, also if the file exists."""
    chat = replace(current.chat, header=replace(current.chat.header, model=model, title=current.chat.header.title or model))
    try:
        path = Path(typed_path(name))
        text = as_json(chat, current.attachment) if path.name.lower().endswith(".json") else as_markdown(chat)
        with path.open("x", encoding="utf-8", errors="replace") as file:
            file.write(text)
    except (OSError, ValueError) as error:  # The latter is for a NUL in the name.
        why = error.strerror if isinstance(error, OSError) else error
        raise UsageError(f"cannot write {name}: {why}", "write /save FILE, with another name") from None
    return path
