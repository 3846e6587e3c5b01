"""The chat that a terminal has open. It is whole in memory, and written to the store of chats as it grows.

So it can be steered and exported also with `--no-history`, and what a full disk has refused is written with the next turn.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from dsd_client.chat.saved_chat import SavedChat
from dsd_client.chat_store.errors import ChatNotFound
from dsd_client.chat_store.messages import messages_of, turn_of
from dsd_client.chat_store.records import Answer, Chat, ChatHeader, Cut, Output, TokenState, Turn, new_id, title_of
from dsd_client.chat_store.store import ChatStore, HeaderChanges, now_milliseconds
from dsd_client.chat_store.writers import Writer
from dsd_client.swarm.conversation_options import ChatKey
from dsd_core.errors import DsdError

SAVE_SECONDS = 1.0
"""How often a running answer is saved, and so how much of it a closed terminal can lose."""
MESSAGES_PER_TURN = 2


class OpenChat:
    """A turn starts with `ask` or `ask_again`, may be `extend`ed, and ends with `finish` or `abandon`.

    A failure to save goes to `note`, and never ends the chat. Unless it `writes`, only `delete` changes the store.
    """

    def __init__(self, store: ChatStore, note: Callable[[str], None], *, writes: bool = True) -> None:
        self.store = store
        self._note = note
        self._writes = writes
        self._model = ""
        self._writer = Writer("terminal")
        """The author of the running answer, or else of the last one."""
        self.begin(system=None)

    def _adopt(self, chat: Chat, tokens: TokenState | None, *, is_stored: bool) -> None:
        self.chat = chat
        self._tokens = tokens
        self._is_stored = is_stored
        self._stored_system = chat.header.system
        """The system prompt as this terminal last read or wrote it, which tells a change here from one elsewhere."""
        self._stored_cut = chat.cut
        """The cut of the shown version, as this terminal last read or wrote it."""
        self._files: dict[str, bytes] = {}
        """The attachments that were added since the chat was opened."""
        self._unsaved: dict[str, Turn] = {}
        """The turns that the store lacks, or has without their whole answer, oldest first."""
        self._running: Turn | None = None
        self._replaced_id: str | None = None
        """The turn of which the running one is a further version."""
        self._arrived = Answer()
        """The part of the running answer that is not saved yet."""
        self._save_at = 0.0

    def begin(self, system: str | None) -> None:
        """Start a new chat. It is stored with its first message."""
        self._adopt(Chat(ChatHeader(new_id(), "", updated=0, system=system or ""), ()), None, is_stored=False)

    def open(self, chat_id: str, turn_id: str | None = None) -> None:
        """Go on with a stored chat, in a version that has the turn `turn_id`. Raises what the store raises."""
        chat = self.store.read(chat_id).without_empty_attempt()
        if turn_id is not None and chat.turn(turn_id) not in chat.path:
            chat = chat.selecting(turn_id)
            if self._writes:
                self.store.select(chat_id, turn_id)
        self._adopt(chat, self.store.token_state(chat_id), is_stored=True)

    def use_system(self, system: str) -> None:
        self.chat = replace(self.chat, header=replace(self.chat.header, system=system))

    def use_model(self, model: str) -> None:
        """Name the model of further turns. Another one has another context, so it starts with all turns again."""
        self._model = model
        if self.chat.header.model not in ("", model) and self.chat.header.head:
            self.chat = self.chat.with_cut(self.chat.header.head, Cut())

    def follow_store(self) -> bool:
        """Take over what the page or another terminal has done to the chat, and return whether its prompt has changed.

        If it has been deleted there, a new chat starts, so that none of its text is stored again.
        """
        if not (self._is_stored and self._writes):
            return False
        try:
            stored = self.store.read(self.chat.header.id).without_empty_attempt()
            if self._unsaved:
                return False
            if (stored.path, stored.cut, stored.header.system) == (self.chat.path, self._stored_cut, self._stored_system):
                self.chat = replace(stored, header=replace(self.chat.header, title=stored.header.title))
                return False
            self.open(stored.header.id)
            self._note("This conversation has changed elsewhere; going on from there.")
        except ChatNotFound:
            self.begin(self.chat.header.system)
            self._note("This conversation has been deleted elsewhere; starting a new one.")
        except DsdError:  # Saving the answer reports it.
            return False
        return True

    def as_saved_chat(self) -> SavedChat:
        """Return the turns that are shown as messages, in which user and assistant alternate."""
        header, path, cut = self.chat.header, self.chat.path, self.chat.cut
        no_reply = {"role": "assistant", "content": ""}
        pairs = ([*messages_of(turn, self.attachment), no_reply][:MESSAGES_PER_TURN] for turn in path if not turn.is_left_out)
        messages = [message for pair in pairs for message in pair]
        dropped = _count_messages(path[: cut.first_turn])
        reasoning_from = _count_messages(path[: cut.first_reasoning])
        state = self._tokens if self._tokens and self._tokens.turn_id == header.head else TokenState("", "", (), "")
        return SavedChat(state.manifest, header.system or None, messages, state.tokens, state.text, dropped, reasoning_from)

    def key(self) -> ChatKey:
        """Return the key under which the nodes cache this chat."""
        return self.store.keys.of(self.chat.header.id, creates=self._writes)

    def attachment(self, key: str) -> bytes | None:
        if key in self._files:
            return self._files[key]
        with suppress(ChatNotFound):
            return self.store.attachment(self.chat.header.id, key)
        return None

    def ask(self, message: Mapping[str, Any]) -> None:
        """Start a turn with a user's message."""
        turn, files = turn_of(message, self.chat.header.head)
        self._files |= files
        self._start(turn, self.chat.cut)

    def ask_again(self) -> None:
        """Start another version of the last turn. The earlier one is kept."""
        last = self.chat.path[-1]
        self._start(replace(last, id=new_id(), answer=Answer()), self.chat.cut, last.id)

    def extend(self, content: str, reasoning: str) -> None:
        """Add to the running answer."""
        self._arrived = self._arrived.extended(Answer(Output(content), Output(reasoning)))
        if self._running is None or not self._writes or time.monotonic() < self._save_at or not self._arrived.has_output:
            return
        self._save_at = time.monotonic() + SAVE_SECONDS
        with suppress(DsdError):  # `finish` tries again, and reports it.
            self._save_turns()
            self.store.append_answer(self.chat.header.id, self._running.id, self._arrived, self._writer)
            self._arrived = Answer()

    def finish(self, answer: Answer, saved: SavedChat) -> None:
        """End the running turn with its whole answer. `saved` is the history that has it."""
        if self._running is None:
            return
        turn = replace(self._running, answer=answer)
        self._running = None
        self._unsaved[turn.id] = turn
        self._tokens = TokenState(turn.id, saved.manifest, tuple(saved.tokens), saved.text)
        self.chat = self.chat.with_turn(turn)
        first_turn = _turn_index(self.chat.path, saved.dropped)
        first_reasoning = _turn_index(self.chat.path, saved.reasoning_from)
        self.chat = self.chat.with_cut(turn.id, Cut(first_turn, first_reasoning))
        self.chat = replace(self.chat, header=replace(self.chat.header, model=self._model))
        try:
            if self._writes:
                self._save_reporting()
        finally:
            self._writer.close()

    def abandon(self) -> bool:
        """Drop a turn that has got no answer, and return whether there was one."""
        if self._running is None:
            return False
        turn_id, self._running = self._running.id, None
        try:
            if self._is_stored and self._writes:
                with suppress(DsdError):  # What the store keeps of it counts as interrupted.
                    self.store.withdraw_turn(self.chat.header.id, turn_id, self._writer, self._replaced_id)
        finally:
            self._writer.close()
            self._drop(turn_id, self._replaced_id)
        return True

    def undo(self) -> None:
        """Delete the last turn, which brings back its earlier version if there is one.

        Raises what the store raises, and then keeps the turn. That is ChatConflict if it has gone on elsewhere.
        """
        last = self.chat.path[-1]
        if self._is_stored and self._writes:
            with suppress(ChatNotFound):  # It has not been saved.
                self.store.remove_turn(self._as_stored(last), last.id)
        self._drop(last.id)

    def delete(self, updated: int | None = None) -> None:
        """Delete the chat as `ChatStore.delete` does, and start a new one with its system prompt."""
        if self._is_stored:
            self.store.delete(self.chat.header.id, updated)
        else:
            self.store.keys.destroy(self.chat.header.id)
        self.begin(self.chat.header.system)

    def _as_stored(self, last: Turn) -> Chat:
        """Return the chat with as much of its last answer as a full disk has let the store have."""
        if last.id not in self._unsaved:
            return self.chat
        stored = self.store.read(self.chat.header.id).turn(last.id)
        return self.chat.with_turn(stored) if last.answer.starts_with(stored.answer) else self.chat

    def _drop(self, turn_id: str, shown_id: str | None = None) -> None:
        """Remove a turn from the chat in memory, and show the version `shown_id`, if one is given."""
        self._unsaved.pop(turn_id, None)
        self._tokens = None
        rest = self.chat.without(turn_id)
        self.chat = rest.selecting(shown_id) if shown_id else rest
        self._stored_cut = self.chat.cut
        if not rest.turns:
            self.begin(rest.header.system)

    def _start(self, turn: Turn, cut: Cut, replaced_id: str | None = None) -> None:
        if not self.chat.turns:
            header = replace(self.chat.header, title=title_of(turn), updated=now_milliseconds(), model=self._model)
            self.chat = replace(self.chat, header=header)
        self.chat = self.chat.with_turn(turn).with_cut(turn.id, cut)
        self._writer.close()
        self._writer = Writer("terminal")
        self._replaced_id = replaced_id
        self._unsaved[turn.id] = self._running = turn
        self._arrived = Answer()
        self._save_at = time.monotonic() + SAVE_SECONDS
        if self._writes:
            with suppress(DsdError):  # `finish` tries again, and reports it.
                self._save_turns()  # From now on, others see that it is being answered, and cannot remove what it follows.

    def _save_reporting(self) -> None:
        header = self.chat.header
        try:
            self._save_turns()
            if header.head and header.cuts:
                self.store.set_cut(header.id, header.head, self.chat.cut)
            self._stored_cut = self.chat.cut
            changes = HeaderChanges(model=header.model)
            if header.system != self._stored_system:
                changes["system"] = header.system
            self.store.update(header.id, **changes)
            self._stored_system = header.system
        except ChatNotFound:
            self._unsaved.clear()
            self._note("This answer is not saved, since its conversation has been deleted elsewhere.")
        except DsdError as error:
            self._note(f"{error}. This answer is not saved; the next one tries again, and /save FILE exports it.")

    def _save_turns(self) -> None:
        """Write the unsaved turns. Each step may be repeated, since Ctrl-C can come between a commit and the next line."""
        header = self.chat.header
        if not self._is_stored:
            if self.store.add(self.chat, self._files, self._tokens, self._writer if self._running else None):
                self._unsaved.clear()
            self._is_stored = True
        for turn in list(self._unsaved.values()):
            keys = {attachment.key for attachment in turn.attachments} & self._files.keys()
            writer = self._writer if turn.id == header.head else None
            self.store.add_turn(header.id, turn, {key: self._files[key] for key in keys}, header.cuts.get(turn.id), writer)
            if turn is not self._running:
                self.store.save_answer(header.id, turn.id, turn.answer, self._tokens, writer)
            del self._unsaved[turn.id]


def _count_messages(turns: Sequence[Turn]) -> int:
    return MESSAGES_PER_TURN * sum(not turn.is_left_out for turn in turns)


def _turn_index(path: Sequence[Turn], message_index: int) -> int:
    """Return the index in `path` of the turn that has this message."""
    sent = [index for index, turn in enumerate(path) if not turn.is_left_out]
    return [*sent, len(path)][message_index // MESSAGES_PER_TURN]
