"""An answer that the gateway generates and saves, whether or not a tab watches it."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial

from dsd_client.chat_store.errors import ChatConflict, ChatNotFound
from dsd_client.chat_store.records import Answer, Chat
from dsd_client.chat_store.store import ChatStore
from dsd_client.chat_store.writers import Writer
from dsd_client.gateway.chats.arriving_answer import ArrivingAnswer, Position
from dsd_client.gateway.chats.changes import Changes
from dsd_core.errors import DsdError

log = logging.getLogger(__name__)

SAVE_SECONDS = 0.25
"""The interval at which new text is saved, which is what a killed gateway can lose."""
RETRY_SECONDS = 1.0
"""The interval at which an answer that a full disk or quota has refused is saved again."""


class RunningAnswer:
    """The answer of one turn, from its request until all of it is in the store."""

    def __init__(
        self, store: ChatStore, chat: Chat, writer: Writer, events: AsyncGenerator[bytes, None], replaced_id: str | None
    ) -> None:
        """`writer` has the answer of the chat's last turn, and `events` are those of its completion.

        That turn goes again if it gets no text in place of the version `replaced_id`.
        """
        self.id = writer.token
        self.chat_id = chat.header.id
        self.turn = chat.path[-1]
        self.store = store
        self.writing = asyncio.Lock()
        """The lock that is held during each write, and while `store` is replaced."""
        self.changes = Changes()
        self.arriving = ArrivingAnswer(self.turn.answer, asyncio.get_running_loop().time())
        self.unsaved = ""
        """Why the latest write has failed, or ""."""
        self.has_ended = asyncio.Event()
        """Set once no more text arrives, and the first attempt to save all of it is over."""
        self.writer = writer
        self._replaced_id = replaced_id
        self._saved = Position()
        self._is_abandoned = asyncio.Event()
        self._generating = asyncio.create_task(self._generate(events))

    def stop(self) -> None:
        """End the answer at the user's wish."""
        self.arriving.stop()
        self._cancel()

    def abandon(self) -> None:
        """End the answer, and try only once more to save it."""
        self._is_abandoned.set()
        self._cancel()

    async def run(self, on_state: Callable[[], None]) -> None:
        """Save the answer as it arrives, and return once that is done. `on_state` is told when `unsaved` may have changed.

        Do not cancel this: a write would go on in its thread, and could land after a later one.
        """
        while not (await asyncio.wait([self._generating], timeout=SAVE_SECONDS))[0]:
            position, unsaved = self.arriving.position, self.unsaved
            if position != self._saved and await self._write(partial(self._append, self.arriving.since(self._saved))):
                self._saved = position
            if self.unsaved != unsaved:
                on_state()
        save = partial(self._save, self.arriving.whole())
        while not await self._write(save) and not self._is_abandoned.is_set():
            if not self.has_ended.is_set():
                self._release_watchers()
                on_state()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_abandoned.wait(), RETRY_SECONDS)

    def end(self) -> None:
        """Leave the answer to other writers, once `run` has returned."""
        self.writer.close()
        self._release_watchers()

    def _release_watchers(self) -> None:
        self.has_ended.set()
        self.changes.notify()

    def _cancel(self) -> None:
        if not self._generating.cancelling():  # A second cancellation would interrupt the closing of its sessions.
            self._generating.cancel()

    async def _generate(self, events: AsyncGenerator[bytes, None]) -> None:
        async with aclosing(events):
            async for event in events:
                self.arriving.read(event, asyncio.get_running_loop().time())
                self.changes.notify()

    async def _write(self, write: Callable[[], None]) -> bool:
        """Run a write in a thread, and return whether there is no need to repeat it."""
        try:
            async with self.writing:
                await asyncio.to_thread(write)
        except ChatNotFound:  # A terminal or another gateway has deleted it.
            self.abandon()
        except DsdError as error:
            if not self.unsaved:
                log.warning("an answer on the web page is not saved: %s", error)
            self.unsaved = str(error)
            return False
        self.unsaved = ""
        return True

    def _append(self, delta: Answer) -> None:
        with suppress(ChatConflict):  # Another writer has taken the answer, so `_save` makes this one a further version.
            self.store.append_answer(self.chat_id, self.turn.id, delta, self.writer)

    def _save(self, answer: Answer) -> None:
        if not self.arriving.has_grown:
            if self._replaced_id and self.store.withdraw_turn(self.chat_id, self.turn.id, self.writer, self._replaced_id):
                self.store.note_error(self.chat_id, self._replaced_id, answer.error)
                return
            if self.turn.answer.has_output and answer.finish in ("interrupted", "stopped"):  # It has not been continued.
                answer = replace(self.turn.answer, error=answer.error)
        self.store.save_answer(self.chat_id, self.turn.id, answer, writer=self.writer)
