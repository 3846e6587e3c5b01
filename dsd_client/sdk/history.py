"""The history of a chat."""

from collections.abc import Iterable

from dsd_client.message_types import Message


class History(list[Message]):
    """A chat's messages, to which each call with `history=` appends its turn. It is a list, so `json.dumps` saves it."""

    def __init__(self, messages: Iterable[Message] = (), *, system: str | None = None) -> None:
        super().__init__(messages)
        if system is not None:
            set_system(self, system)


def set_system(messages: list[Message], system: str) -> None:
    """Make `system` the first message, in place of a system message that is there."""
    has_one = bool(messages) and isinstance(messages[0], dict) and messages[0].get("role") in ("system", "developer")
    messages[: 1 if has_one else 0] = [{"role": "system", "content": system}]
