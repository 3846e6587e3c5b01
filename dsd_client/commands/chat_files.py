"""The files of `dsd-client chat`: listing and showing saved conversations, and exporting the present one."""

import time
from pathlib import Path

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.saved_chats import SavedChat, SavedChats, as_typed
from dsd_client.terminal.screen import Screen
from dsd_core.errors import UsageError

MAX_TITLE_CHARACTERS = 60
"""Maximum length of a conversation's title in the `/history` list, in characters."""


def resume_latest(chats: SavedChats, screen: Screen, *, is_shown: bool) -> SavedChat | None:
    """Return the latest saved conversation, whose file the next write replaces, or None if there is none."""
    found = chats.latest(screen.note)
    if found is None:
        screen.note("There is no saved conversation to resume; starting a new one.")
        return None
    path, saved = found
    chats.begin(path)
    if is_shown:
        show_last_turn(saved, screen)
    return saved


def show_last_turn(saved: SavedChat, screen: Screen) -> None:
    """Show the last two messages of a saved conversation."""
    for message in saved.messages[-2:]:
        text = "[image] " * len(message.get("images", ())) + as_typed(message)
        screen.note(f"> {text}" if message["role"] == "user" else f"{text}\n")


def list_saved(chats: SavedChats) -> str:
    """Return a numbered line for each saved conversation."""
    lines: list[str] = []
    for number, path in enumerate(chats.files(), start=1):
        try:
            saved, saved_at = chats.read(path), time.localtime(path.stat().st_mtime)
        except (OSError, UsageError) as error:
            lines.append(f"{number:>2}  {error}")
            continue
        title = f"{saved.title[:MAX_TITLE_CHARACTERS]}  ({Path(saved.model).name})"
        lines.append(f"{number:>2}  {time.strftime('%Y-%m-%d %H:%M', saved_at)}  {title}")
    return "\n".join(lines) or "There are no saved conversations yet."


def export(history: ChatHistory, name: str) -> Path:
    """Write the conversation to a new file, and return its path. Raises UsageError, also if the file exists."""
    try:
        path = Path(name).expanduser()
        with path.open("x", encoding="utf-8") as file:
            file.write(history.as_json() if path.suffix == ".json" else history.as_markdown())
    except (OSError, RuntimeError) as error:  # expanduser() raises RuntimeError for an unknown user.
        why = error.strerror if isinstance(error, OSError) else error
        raise UsageError(f"cannot write {name}: {why}", "write /save FILE, with another name") from None
    return path
