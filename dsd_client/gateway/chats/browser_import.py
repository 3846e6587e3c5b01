"""Imports the conversations that releases up to 0.12.0 stored in the browser. docs/FORMATS.md says where they are.

The classes below have their stored fields. `updated` is in Unix milliseconds. `firstTurn` is the first turn that is still sent
to the model, and `firstReasoning` the first whose reasoning is. Each of an output's `origins` is a run: an origin, and a length
in UTF-16 code units. A turn's `images` are keys of files, and its `stats` are fields of the response's `dsd` object. A
document's `pages` is null for a text file, and its `warnings` say what was not read.

Version 1 is one JSON object. In version 2, the IndexedDB's store `headers` has the object, with a `title`, a `turnCount` and a
random `revision`, and its store `turns` has each turn under [id, index]. An unloading page left version 2 as one JSON object.
The store `images` of the IndexedDB `dsd` has each image, and each document's text in UTF-8, as a Blob under ID.RANDOM.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Any, Literal

from pydantic import Field, Strict, field_validator, model_validator

from dsd_client.chat.messages import Body, Text
from dsd_client.chat_store.errors import ChatNotFound
from dsd_client.chat_store.records import Answer, Attachment, Chat, ChatHeader, Cut, Output, Turn, title_of
from dsd_client.chat_store.store import ChatStore
from dsd_client.gateway.chats.bodies import Content, MediaType
from dsd_client.gateway.protocol.bounds import require_bounded

Index = Annotated[int, Field(ge=0, lt=2**53)]
MAX_ORIGINS = 1 << 17
"""The runs of origins that an answer keeps; its further text loses only its colours. Validating and storing them holds the GIL
for up to 0.1 s at a time."""


class OldOutput(Body):
    text: Text
    origins: list[Annotated[tuple[Text, Index], Strict(False)]]

    @field_validator("origins", mode="before")
    @classmethod
    def _keep_first_origins(cls, origins: Any) -> Any:
        return origins[:MAX_ORIGINS] if isinstance(origins, list) else origins

    def as_output(self) -> Output:
        return Output(self.text, tuple((origin, length) for origin, length in self.origins))


class OldDocument(Body):
    key: Text
    name: Text
    pages: int | None = None
    warnings: list[Text] | None = None


class OldTurn(Body):
    prompt: Text
    images: list[Text] | None = None
    documents: list[OldDocument] | None = None
    content: OldOutput
    reasoning: OldOutput
    finish: Text = "interrupted"
    error: dict[str, Any] | None = None
    stats: dict[str, Any]
    route: list[Text]

    @model_validator(mode="before")
    @classmethod
    def _require_usual_bounds(cls, turn: Any) -> Any:
        """Only origins may be long."""
        if isinstance(turn, dict):
            require_bounded({name: value for name, value in turn.items() if name not in ("content", "reasoning")})
        return turn

    def as_answer(self) -> Answer:
        error = self.error and {"longer_context" if name == "longerContext" else name: self.error[name] for name in self.error}
        return Answer(self.content.as_output(), self.reasoning.as_output(), self.finish, error, self.stats, tuple(self.route))


class OldFile(Body):
    content: Content
    media_type: MediaType


class OldConversation(Body):
    """A conversation of version 1 or 2, with the `files` of its attachments that the browser still has, by key."""

    version: Literal[1, 2]
    id: Text = Field(pattern=r"^[0-9a-z-]{1,64}$")
    updated: Index
    system: Text = ""
    first_turn: Index = Field(0, alias="firstTurn")
    first_reasoning: Index = Field(0, alias="firstReasoning")
    turns: list[OldTurn] = Field(min_length=1)
    files: dict[str, OldFile]

    def as_chat(self) -> Chat:
        turns: list[Turn] = []
        for index, old in enumerate(self.turns):
            parent = turns[-1].id if turns else None
            turns.append(Turn(f"t{index}", parent, old.prompt, tuple(self._attachments(old)), old.as_answer()))
        header = ChatHeader(self.id, title_of(turns[0]), self.updated, turns[-1].id, self.system)
        return Chat(header, tuple(turns)).with_cut(turns[-1].id, Cut(self.first_turn, self.first_reasoning))

    def _attachments(self, turn: OldTurn) -> Iterator[Attachment]:
        for key in turn.images or ():
            yield Attachment(key, "image", media_type=self.files[key].media_type if key in self.files else "image/png")
        for each in turn.documents or ():
            yield Attachment(each.key, "document", each.name, pages=each.pages, warnings=tuple(each.warnings or ()))


def import_conversation(store: ChatStore, old: OldConversation) -> None:
    """Store a conversation durably, unless the store has all of it already. Blocks, and raises the store's errors.

    An import may be repeated, by two tabs or after a crash. If a tab of the earlier release has changed the conversation since,
    it becomes a second chat, because the first may have gone on too.
    """
    chat = old.as_chat()
    files = {key: file.content for key, file in old.files.items()}
    if store.add(chat, files):
        return
    try:
        stored = store.read(old.id)
    except ChatNotFound:  # It was imported, and then deleted.
        return
    if not _holds(stored, chat):
        copy_id = hashlib.sha256(repr(chat).encode()).hexdigest()[:16]
        store.add(replace(chat, header=replace(chat.header, id=copy_id)), files)


def _holds(stored: Chat, imported: Chat) -> bool:
    """Return whether a stored chat has all the text of an imported one."""
    turns = {turn.id: turn for turn in stored.turns}
    return all(
        (kept := turns.get(turn.id)) and kept.prompt == turn.prompt and kept.answer.starts_with(turn.answer)
        for turn in imported.turns
    )
