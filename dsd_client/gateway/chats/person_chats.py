"""The operations on a person's chats. All their tabs share one `PersonChats`, which orders their changes."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from weakref import WeakValueDictionary

from dsd_client.chat_store.chat_keys import OnDeleted
from dsd_client.chat_store.errors import ChatConflict, ChatDamaged, ChatNotFound
from dsd_client.chat_store.records import Answer, Attachment, Chat, ChatHeader, Cut, Turn, fingerprint, new_id, title_of
from dsd_client.chat_store.store import NO_FILES, ChatStore, changed_elsewhere, now_milliseconds
from dsd_client.chat_store.talks import migrate_talks
from dsd_client.chat_store.writers import Writer
from dsd_client.gateway.chats.arriving_answer import with_all_origins
from dsd_client.gateway.chats.changes import Changes
from dsd_client.gateway.chats.people import Person
from dsd_client.gateway.chats.running_answer import RunningAnswer
from dsd_core.errors import OutOfCapacity
from dsd_core.system.tasks import TaskSet

log = logging.getLogger(__name__)

MAX_RUNNING = 4
"""The most answers of one person at a time. They outlast their tabs, so nothing else would bound them."""
RETRY_SECONDS = 5.0
"""The delay that the refusal of a further answer suggests."""

Complete = Callable[[ChatStore, Chat], AsyncGenerator[bytes, None]]
"""Returns the events of the completion for a chat's last turn, which goes on from that turn's answer if it has any text."""


@dataclass(frozen=True, slots=True)
class UserMessage:
    """A message to send. `files` has the content of its attachments, by key."""

    id: str
    """The id of its turn, and of the chat that it begins. A message whose id is stored has been sent already."""
    prompt: str
    attachments: Sequence[Attachment]
    files: Mapping[str, bytes]


class PersonChats:
    """One person's stored chats and running answers. Methods raise the store's errors, ChatConflict and OutOfCapacity."""

    def __init__(self, store: ChatStore, tasks: TaskSet) -> None:
        self.store = store
        self.answers: dict[str, RunningAnswer] = {}
        """The answers that run or are not yet saved, by the id of their chat."""
        self.changes = Changes()
        """Counts the changes in this process, apart from the growth of an answer."""
        self._tasks = tasks
        self._lock = asyncio.Lock()
        self._heir: PersonChats | None = None
        """The owner's chats, once this person's have moved there."""

    async def read(self, chat_id: str) -> tuple[Chat, RunningAnswer | None]:
        """Return a chat as it is stored, and the answer that is ahead of that, if any."""
        async with self._lock:
            answer = self.answers.get(chat_id)
            return await asyncio.to_thread(self.store.read, chat_id), answer

    async def read_latest(self, chat_id: str) -> Chat:
        """Return a chat with all that has arrived of its answer, even if that could not be saved."""
        chat, answer = await self.read(chat_id)
        return _replace_answer(chat, answer.turn.id, answer.arriving.whole()) if answer else chat

    # -- answers -----------------------------------------------------------------------------------------------------

    async def begin(self, system: str, message: UserMessage, complete: Complete) -> str:
        """Create a chat, start its first answer, and return its id."""
        async with self._lock:
            with suppress(ChatNotFound, ChatDamaged):  # While any chat is missing, every unknown id counts as damaged.
                return (await asyncio.to_thread(self.store.header, message.id)).id
            self._require_capacity()
            turn = Turn(message.id, None, message.prompt, tuple(message.attachments))
            chat = Chat(ChatHeader(message.id, title_of(turn), now_milliseconds(), turn.id, system), (turn,))
            with _new_writer() as writer:
                if not await asyncio.to_thread(self.store.add, chat, message.files, None, writer):
                    return chat.header.id  # It was sent before, and has been deleted since.
                self._start(chat, writer, complete)
            return chat.header.id

    async def ask(self, chat_id: str, message: UserMessage, complete: Complete) -> None:
        """Add a message to a chat, and start its answer."""
        async with self._lock:
            chat = await asyncio.to_thread(self.store.read, chat_id)
            if not _has_turn(chat, message.id):
                parent = chat.without_empty_attempt().header.head
                await self._add(
                    chat, Turn(message.id, parent, message.prompt, tuple(message.attachments)), complete, message.files
                )

    async def edit(self, chat_id: str, turn_id: str, message_id: str, prompt: str, complete: Complete) -> None:
        """Answer another version of a message, with the same attachments. The earlier one stays, with all that follows it."""
        async with self._lock:
            chat = await asyncio.to_thread(self.store.read, chat_id)
            if _has_turn(chat, message_id):
                return
            turn = replace(chat.turn(turn_id), id=message_id, prompt=prompt, answer=Answer())
            if not (turn.prompt or turn.attachments):
                raise ChatConflict("the message is empty", "write something, or remove it")
            await self._add(chat, turn, complete)

    async def regenerate(self, chat_id: str, turn_id: str, complete: Complete, first_turn: int | None = None) -> None:
        """Answer the last message again. An earlier answer stays as a version.

        With `first_turn`, the new version's requests leave out the turns before that one, and all earlier reasoning.
        """
        async with self._lock:
            chat = await asyncio.to_thread(self.store.read, chat_id)
            last = _last_turn(chat, turn_id)
            index = len(chat.path) - 1
            cut = chat.header.cuts.get(last.id) if first_turn is None else Cut(min(first_turn, index), first_reasoning=index)
            if last.answer.has_output or last.id in chat.writers:
                await self._add(chat, replace(last, id=new_id(), answer=Answer()), complete, cut=cut, replaced_id=last.id)
            else:
                await self._reopen(chat, replace(last, answer=Answer()), complete, cut)

    async def resume(self, chat_id: str, turn_id: str, complete: Complete) -> None:
        """Continue the last answer where it ends, which may be within its reasoning."""
        async with self._lock:
            chat = await asyncio.to_thread(self.store.read, chat_id)
            last = _last_turn(chat, turn_id)
            await self._reopen(chat, replace(last, answer=replace(with_all_origins(last.answer), error=None)), complete)

    def abandon_answers(self) -> None:
        """End all running answers, and save what has arrived."""
        for answer in self.answers.values():
            answer.abandon()

    async def stop(self, chat_id: str) -> None:
        """End a chat's answer, if one runs, and wait until it has ended."""
        if answer := self.answers.get(chat_id):
            answer.stop()
            await answer.has_ended.wait()

    # -- other changes -----------------------------------------------------------------------------------------------

    async def select(self, chat_id: str, turn_id: str) -> None:
        """Show another version of a turn, and go on from there."""
        async with self._lock:
            self._require_idle(chat_id)
            await asyncio.to_thread(self.store.select, chat_id, turn_id)
            self.changes.notify()

    async def remove(self, chat_id: str, turn_id: str, seen: str) -> None:
        """Remove a version of a turn with all that follows it, unless the chat's `fingerprint` is no longer `seen`.

        A chat without a turn goes too.
        """
        async with self._lock:
            self._require_idle(chat_id)
            chat = await asyncio.to_thread(self.store.read, chat_id)
            if await asyncio.to_thread(fingerprint, chat.turns) != seen:
                raise changed_elsewhere()
            await asyncio.to_thread(self.store.remove_turn, chat, turn_id)
            self.changes.notify()

    async def remember(self, chat_id: str, turn_id: str) -> None:
        """Undo the forgetting of old turns and reasoning, for this turn and all that follow it."""
        async with self._lock:
            self._require_idle(chat_id)
            await asyncio.to_thread(self.store.set_cut, chat_id, turn_id, Cut())
            self.changes.notify()

    async def update(self, chat_id: str, fields: Mapping[str, Any]) -> None:
        """Change a chat's title or system prompt. A running answer goes on."""
        async with self._lock:
            await asyncio.to_thread(self.store.update, chat_id, **fields)
            self.changes.notify()

    async def delete(self, chat_id: str, updated: int | None = None) -> None:
        """Delete a chat with the answer that runs here, unless it is newer than the `updated` that the tab has seen."""
        async with self._lock:
            answer = self.answers.get(chat_id)
            await asyncio.to_thread(self.store.delete, chat_id, updated, answer.writer if answer else None)
            if answer:
                answer.abandon()
            self.changes.notify()

    async def move_to(self, owner: "PersonChats") -> None:
        """Make all of this person's chats the owner's, with their running answers."""
        async with self._lock, owner._lock, AsyncExitStack() as writes:
            for answer in list(self.answers.values()):
                await writes.enter_async_context(answer.writing)
            if not await asyncio.to_thread(self.store.move_to_owner):
                return
            for answer in self.answers.values():
                answer.store = owner.store
            owner.answers |= self.answers
            self.answers, self._heir = {}, owner
            self.changes.notify()
            owner.changes.notify()

    # -- steps -------------------------------------------------------------------------------------------------------

    def _require_idle(self, chat_id: str) -> None:
        answer = self.answers.get(chat_id)
        if answer and answer.has_ended.is_set():
            raise ChatConflict(f"the last answer of this conversation is not saved yet: {answer.unsaved}")
        if answer:
            raise ChatConflict("an answer is running in this conversation", "wait for it", "stop it")

    def _require_capacity(self) -> None:
        if len(self.answers) >= MAX_RUNNING:
            unsaved = next((answer.unsaved for answer in self.answers.values() if answer.unsaved), "")
            running = f"{len(self.answers)} answers are running in other conversations; wait for one of them, or stop it"
            raise OutOfCapacity(unsaved or running, retry_after=RETRY_SECONDS)

    async def _add(
        self,
        chat: Chat,
        turn: Turn,
        complete: Complete,
        files: Mapping[str, bytes] = NO_FILES,
        cut: Cut | None = None,
        replaced_id: str | None = None,
    ) -> None:
        """Store a new turn, and start its answer."""
        self._require_idle(chat.header.id)
        self._require_capacity()
        with _new_writer() as writer:
            if not await asyncio.to_thread(self.store.add_turn, chat.header.id, turn, files, cut, writer):
                raise changed_elsewhere()
            chat = chat.with_turn(turn)
            self._start(chat if cut is None else chat.with_cut(turn.id, cut), writer, complete, replaced_id)

    async def _reopen(self, chat: Chat, turn: Turn, complete: Complete, cut: Cut | None = None) -> None:
        """Let a stored turn's answer go on from `turn.answer`."""
        self._require_idle(chat.header.id)
        self._require_capacity()
        with _new_writer() as writer:
            await asyncio.to_thread(self.store.reopen_answer, chat.header.id, turn, writer)
            if cut is not None:
                await asyncio.to_thread(self.store.set_cut, chat.header.id, turn.id, cut)
                chat = chat.with_cut(turn.id, cut)
            self._start(chat.with_turn(turn), writer, complete)

    def _start(self, chat: Chat, writer: Writer, complete: Complete, replaced_id: str | None = None) -> None:
        answer = RunningAnswer(self.store, chat, writer, complete(self.store, chat), replaced_id)
        self.answers[answer.chat_id] = answer
        self._tasks.start(self._run(answer))
        self.changes.notify()

    async def _run(self, answer: RunningAnswer) -> None:
        def holder() -> PersonChats:
            return self._heir if self._heir and answer.store is self._heir.store else self

        try:
            await answer.run(lambda: holder().changes.notify())
        finally:
            holder().answers.pop(answer.chat_id, None)
            answer.end()
            holder().changes.notify()


@contextmanager
def _new_writer() -> Iterator[Writer]:
    """Yield a writer for an answer that the block starts, and close it if the block fails."""
    writer = Writer("page")
    try:
        yield writer
    except BaseException:
        writer.close()
        raise


def _has_turn(chat: Chat, turn_id: str) -> bool:
    return any(turn.id == turn_id for turn in chat.turns)


def _replace_answer(chat: Chat, turn_id: str, answer: Answer) -> Chat:
    return replace(chat, turns=tuple(replace(turn, answer=answer) if turn.id == turn_id else turn for turn in chat.turns))


def _last_turn(chat: Chat, turn_id: str) -> Turn:
    if chat.header.head != turn_id:
        raise changed_elsewhere()
    return chat.turn(turn_id)


class PageChats:
    """The chats of all who use a gateway's page, on any of its ports."""

    def __init__(self, data_dir: Path | None, on_deleted: OnDeleted) -> None:
        """Without a `data_dir`, the chats last until `close`. `on_deleted` is called on the event loop."""
        self._on_deleted = on_deleted
        self._data_dir = data_dir
        self._temporary: TemporaryDirectory[str] | None = None
        self._people = WeakValueDictionary[Person, PersonChats]()
        """Only requests and running answers hold a person's entry, so no secret stays in memory beyond them."""
        self._tasks = TaskSet()

    def of(self, person: Person) -> PersonChats:
        if self._data_dir is None:
            self._temporary = TemporaryDirectory(prefix="dsd-chats-")
            self._data_dir = Path(self._temporary.name)
        store = ChatStore(self._data_dir, person.secret)
        loop = asyncio.get_running_loop()
        store.keys.on_deleted = lambda name: loop.call_soon_threadsafe(self._on_deleted, name)
        return self._people.setdefault(person, PersonChats(store, self._tasks))

    async def open(self) -> None:
        """Bring in the chats that the terminal of an earlier release has saved."""
        if self._data_dir is not None:
            for problem in await asyncio.to_thread(migrate_talks, self._data_dir):
                log.warning("%s", problem)

    def wake_pages(self) -> None:
        """End the wait of all requests for a list, so that each visible page sends its next one."""
        for chats in list(self._people.values()):
            chats.changes.notify()

    async def close(self) -> None:
        """End all answers, and save what has arrived."""
        for chats in list(self._people.values()):
            chats.abandon_answers()
        await asyncio.gather(*self._tasks)
        if self._temporary:
            await asyncio.to_thread(self._temporary.cleanup)
