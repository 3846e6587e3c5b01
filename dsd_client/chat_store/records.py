"""The records of a chat. The field names are part of the stored format (docs/FORMATS.md).

A chat is a tree of turns. Regenerating an answer or editing a message adds a sibling, so nothing is ever overwritten:

    turn 1 ── turn 2 ── turn 3
          └── turn 2, edited ── turn 3' (head)
"""

import hashlib
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, Literal

from dsd_client.chat_store.errors import ChatNotFound
from dsd_core.errors import UsageError

MAX_TITLE_CHARACTERS = 80
"""The length of a default title. A list shows no more."""
INTERRUPTED = "interrupted"
STOPPED = "stopped"


def new_id() -> str:
    """Return a random id for a chat, a turn or an attachment."""
    return secrets.token_hex(8)


@dataclass(frozen=True, slots=True)
class Output:
    """The content or the reasoning of an answer."""

    text: str = ""
    origins: tuple[tuple[str, int], ...] = ()
    """Where the tokens came from, as runs of (origin, length in UTF-16 units). They may cover less than the text."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The model's output for one message."""

    content: Output = Output()
    reasoning: Output = Output()
    finish: str = INTERRUPTED
    """OpenAI's finish reason, or STOPPED by the user. It is INTERRUPTED while the answer runs, and so also after a crash."""
    error: dict[str, Any] | None = None
    """The `message` and `code` of the failure that ended it."""
    stats: dict[str, Any] = field(default_factory=dict)
    route: tuple[str, ...] = ()

    @property
    def has_output(self) -> bool:
        return bool(self.content.text or self.reasoning.text)

    def starts_with(self, other: "Answer") -> bool:
        """Return whether this answer has all the text of `other`."""
        return self.content.text.startswith(other.content.text) and self.reasoning.text.startswith(other.reasoning.text)

    def extended(self, *deltas: "Answer") -> "Answer":
        """Return the answer with the outputs of `deltas` appended, and with the other fields of the last one."""
        parts = (self, *deltas)
        content = _joined([part.content for part in parts])
        reasoning = _joined([part.reasoning for part in parts])
        return replace(parts[-1], content=content, reasoning=reasoning)


def _joined(outputs: Sequence[Output]) -> Output:
    origins = tuple(chain.from_iterable(output.origins for output in outputs))
    return Output("".join(output.text for output in outputs), origins)


@dataclass(frozen=True, slots=True)
class Attachment:
    """A reference to an image, or to the UTF-8 text that stands for a document in a prompt."""

    key: str
    kind: Literal["image", "document"]
    name: str = ""
    media_type: str = "text/plain"
    pages: int | None = None
    """The number of pages of a PDF."""
    warnings: tuple[str, ...] = ()
    """Sentences about what was not read of a document."""
    at: int = 0
    """An image's offset in the message's text. Only a chat from `talks` may have another than 0."""


@dataclass(frozen=True, slots=True)
class Turn:
    """A user's message and one answer to it. In a prompt, the images come first, then the documents, then `prompt`."""

    id: str
    parent: str | None
    prompt: str
    attachments: tuple[Attachment, ...] = ()
    answer: Answer = field(default_factory=Answer)

    @property
    def is_left_out(self) -> bool:
        """Whether later prompts omit the turn. If its message was refused, they would be refused too."""
        return bool(self.answer.error) and not self.answer.has_output


@dataclass(frozen=True, slots=True)
class Cut:
    """The turns and the reasoning that prompts leave out to fit the context. Both fields are indices in `Chat.path`."""

    first_turn: int = 0
    """The first turn that prompts still have."""
    first_reasoning: int = 0
    """The first turn whose reasoning prompts still have."""


@dataclass(frozen=True, slots=True)
class ChatHeader:
    """All of a chat but its turns."""

    id: str
    title: str
    updated: int
    """The time of the last message or answer, in Unix milliseconds."""
    head: str | None = None
    """The id of the last turn of the version that is shown."""
    system: str = ""
    model: str = ""
    """The model's name as `--model` takes it, or "" for whichever model is at hand."""
    cuts: dict[str, Cut] = field(default_factory=dict)
    """The cuts by the id of the turn that needed each. One holds for that turn and those below it, and for no other version."""
    revision: int = 0
    """A number that the store raises with every write to the chat."""


@dataclass(frozen=True, slots=True)
class Chat:
    """A conversation with all versions of its turns, oldest first."""

    header: ChatHeader
    turns: tuple[Turn, ...]
    writers: Mapping[str, str] = field(default_factory=dict)
    """The `writers.Place` of each answer that was being written when the chat was read, by the id of its turn."""

    @property
    def path(self) -> list[Turn]:
        """The turns that are shown, from the first to the head."""
        return self.path_to(self.header.head)

    @property
    def cut(self) -> Cut:
        """The cut of the version that is shown."""
        return self.cut_at(self.header.head)

    def cut_at(self, turn_id: str | None) -> Cut:
        """Return the cut of a turn's prompt: its own, or else that of the nearest turn before it. Raises ChatNotFound."""
        cuts = self.header.cuts
        return next((cuts[turn.id] for turn in reversed(self.path_to(turn_id)) if turn.id in cuts), Cut())

    def path_to(self, turn_id: str | None) -> list[Turn]:
        """Return a turn after all that precede it. Raises ChatNotFound."""
        if turn_id is None:
            return []
        by_id = {turn.id: turn for turn in self.turns}
        path = [self.turn(turn_id)]
        while (parent := path[-1].parent) is not None:
            path.append(by_id[parent])
        return path[::-1]

    def turn(self, turn_id: str) -> Turn:
        """Return the turn with this id. Raises ChatNotFound."""
        for turn in self.turns:
            if turn.id == turn_id:
                return turn
        raise no_such_turn()

    def versions(self, turn: Turn) -> list[Turn]:
        """Return a turn and its siblings, oldest first."""
        return [other for other in self.turns if other.parent == turn.parent]

    def subtree(self, turn_id: str) -> list[Turn]:
        """Return a turn and all that follow it in any version, oldest first. Raises ChatNotFound."""
        found = {turn_id: self.turn(turn_id)}
        for turn in self.turns:
            if turn.parent in found:
                found[turn.id] = turn
        return list(found.values())

    def with_head(self, head: str | None) -> "Chat":
        """Return the chat with another version shown."""
        return replace(self, header=replace(self.header, head=head))

    def with_turn(self, turn: Turn) -> "Chat":
        """Return the chat with `turn` as its head, in place of any turn with that id."""
        turns = {each.id: each for each in (*self.turns, turn)}
        return replace(self, turns=tuple(turns.values())).with_head(turn.id)

    def with_cut(self, turn_id: str, cut: Cut) -> "Chat":
        """Return the chat in which `cut` holds from this turn on. Raises ChatNotFound."""
        if cut == self.cut_at(turn_id):
            return self
        return replace(self, header=replace(self.header, cuts={**self.header.cuts, turn_id: cut}))

    def without_empty_attempt(self) -> "Chat":
        """Return the chat with the earlier answer shown, if its head is a regeneration that has no text and no end yet."""
        for last in self.path[-1:]:
            earlier = [turn for turn in self.versions(last) if turn.prompt == last.prompt and turn.answer.has_output]
            if earlier and last.answer == Answer():
                return self.selecting(earlier[-1].id)
        return self

    def selecting(self, turn_id: str) -> "Chat":
        """Return the chat with the newest turn at or below this one as its head."""
        return self.with_head(self.subtree(turn_id)[-1].id)

    def without(self, turn_id: str) -> "Chat":
        """Return the chat without a turn and all below it. If they were shown, its newest sibling is, or else its parent."""
        removed = {turn.id: turn for turn in self.subtree(turn_id)}
        cuts = {owner: cut for owner, cut in self.header.cuts.items() if owner not in removed}
        turns = tuple(turn for turn in self.turns if turn.id not in removed)
        rest = replace(self, header=replace(self.header, cuts=cuts), turns=turns)
        if self.header.head not in removed:
            return rest
        siblings = rest.versions(removed[turn_id])
        return rest.selecting(siblings[-1].id) if siblings else rest.with_head(removed[turn_id].parent)

    def require_tree(self) -> None:
        """Raise UsageError unless each turn has an id of its own and comes after its parent, and the head exists."""
        known: set[str | None] = {None}
        for turn in self.turns:
            if turn.id in known or turn.parent not in known:
                raise UsageError("a turn of the chat is repeated, or follows one that is missing")
            known.add(turn.id)
        if self.header.head not in known:
            raise UsageError("the last turn of the chat is missing")


@dataclass(frozen=True, slots=True)
class TokenState:
    """The tokens of a chat up to the end of a turn, with which the terminal resumes it token for token."""

    turn_id: str
    manifest: str
    """The manifest hash of the model that `tokens` belong to."""
    tokens: tuple[int, ...]
    text: str
    """The text of `tokens`, including the chat template's markup between turns."""


def fingerprint(turns: Sequence[Turn]) -> str:
    """Return a hash of the text in these turns, by which a writer shows what it has seen."""
    texts = [
        (turn.id, turn.answer.content.text, turn.answer.reasoning.text) for turn in turns
    ]  # A turn's prompt never changes.
    return hashlib.blake2b(ascii(sorted(texts)).encode(), digest_size=8).hexdigest()


def title_of(turn: Turn) -> str:
    """Return the default title of a chat that starts with `turn`: its message on one line, or else what is attached."""
    names = (attachment.name for attachment in turn.attachments if attachment.kind == "document")
    words = turn.prompt.split(maxsplit=MAX_TITLE_CHARACTERS)
    return (" ".join(words) or next(names, "Image"))[:MAX_TITLE_CHARACTERS]


def no_such_turn() -> ChatNotFound:
    return ChatNotFound("this message is no longer in the chat", "open the chat again")
