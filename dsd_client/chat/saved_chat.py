"""The form in which a `ChatHistory` goes to the store of chats, and comes back."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class SavedChat:
    """The state of a `ChatHistory`, from which it resumes token for token."""

    manifest: str
    """The manifest hash of the model that `tokens` belong to."""
    system: str | None
    messages: Sequence[Mapping[str, Any]]
    """The messages, as `chat_store.messages` describes them."""
    tokens: Sequence[int]
    """The token ids of all prompts and completions so far."""
    text: str
    """The text of `tokens`, including the chat template's markup between turns."""
    dropped: int = 0
    """The number of oldest messages that prompts leave out."""
    reasoning_from: int = 0
    """The index of the first message whose reasoning prompts keep."""
