"""The history of a chat."""

from collections.abc import Iterable, Sequence

from dsd_client.chat.chat_arguments import message_dicts
from dsd_client.processing.message_types import Message

SYSTEM_ROLES = ("system", "developer")


class History(list[Message]):
    """A chat's messages, to which each call with `history=` appends its turn. It is a list, so `json.dumps` saves it."""

    def __init__(self, messages: Iterable[Message] = (), *, system: str | None = None) -> None:
        super().__init__(messages)
        if system is not None:
            set_system(self, system)


def set_system(messages: list[Message], system: str) -> None:
    """Make `system` the first message, in place of a system message that is there."""
    has_one = bool(messages) and isinstance(messages[0], dict) and messages[0].get("role") in SYSTEM_ROLES
    messages[: 1 if has_one else 0] = [{"role": "system", "content": system}]


def drop_old_turns(history: list[Message], sent: Sequence[Message], dropped: int) -> None:
    """Delete the whole turns among the `dropped` messages that truncation has left out of `sent`. System messages stay."""
    roles = [message["role"] for message in message_dicts(sent)]
    spoken = [index for index, role in enumerate(roles) if role not in SYSTEM_ROLES]
    cut = max((index for index in spoken[: dropped + 1] if roles[index] == "user"), default=0)
    if history[:cut] == list(sent[:cut]):  # Otherwise a concurrent request has changed the history.
        history[:cut] = [message for message, role in zip(sent[:cut], roles, strict=False) if role in SYSTEM_ROLES]
