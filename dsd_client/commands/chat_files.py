"""The saved conversations in `dsd-client chat`: listing, finding and showing them, and exporting the open one."""

import time
from dataclasses import replace
from pathlib import Path

from dsd_client.chat.saved_chats import OpenChat
from dsd_client.chat_store.errors import ChatDamaged, ChatNotFound
from dsd_client.chat_store.export import as_json, as_markdown
from dsd_client.chat_store.records import Chat, ChatHeader
from dsd_client.chat_store.store import ChatStore
from dsd_client.terminal.screen import Screen
from dsd_client.terminal.typed_paths import typed_path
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


def show_last_turn(chat: Chat, screen: Screen) -> None:
    if left_out := chat.header.first_turn:
        screen.note(f"[To fit the context, the model sees this conversation from turn {left_out + 1} on.]")
    for turn in chat.path[-1:]:
        attached = "".join(f"[{'image' if each.kind == 'image' else each.name}] " for each in turn.attachments)
        screen.note(f"> {attached}{turn.prompt.strip()}")
        screen.note(f"{turn.answer.content.text.strip() or '[No answer; /retry asks again.]'}\n")


def short_title(header: ChatHeader) -> str:
    return " ".join(header.title.split())[:MAX_TITLE_CHARACTERS]


class ChatList:
    """The numbered list of `/history`. A number means what was last listed, whatever has been saved or deleted since."""

    def __init__(self, store: ChatStore) -> None:
        self._store = store
        self._listed: list[ChatHeader] | None = None

    def show(self, query: str) -> str:
        """Return a line for each of the newest conversations, for `ALL`, or for those that have the text `query`."""
        if query not in ("", ALL):
            self._listed = [hit.header for hit in self._store.search(query, MAX_LISTED)]
            return _lines(self._listed) or "No saved conversation has that text."
        self._listed = self._store.headers()
        if query == ALL or len(self._listed) <= MAX_LISTED:
            return _lines(self._listed) or "There are no saved conversations yet."
        older = len(self._listed) - MAX_LISTED
        return f"{_lines(self._listed[:MAX_LISTED])}\n{older} more: /history {ALL} lists them, and /history TEXT searches."

    def numbered(self, number: str) -> ChatHeader:
        """Return the conversation with this number. Raises UsageError."""
        listed = self._store.headers() if self._listed is None else self._listed
        by_number = {str(each): header for each, header in enumerate(listed, start=1)}
        if number not in by_number:
            raise UsageError("There is no such conversation", "/history lists them")
        return by_number[number]


def _lines(headers: list[ChatHeader]) -> str:
    width = max(2, len(str(len(headers))))
    return "\n".join(f"{number:>{width}}  {_line(header)}" for number, header in enumerate(headers, start=1))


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
