"""The tabs' views of a person's chats: the list, and one chat with its running answer."""

import asyncio
import hashlib
from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

from dsd_client.chat_store.errors import ChatNotFound
from dsd_client.chat_store.records import Answer, Chat, ChatHeader, Turn, fingerprint
from dsd_client.gateway.chats.messages import Json
from dsd_client.gateway.chats.person_chats import PersonChats
from dsd_client.gateway.chats.running_answer import RunningAnswer
from dsd_client.gateway.engine.generation import KEEP_ALIVE_SECONDS
from dsd_client.gateway.http.sse import KEEP_ALIVE, encode_event

LIST_WAIT_SECONDS = 2.0
"""How long a request for the list waits for a change. It bounds the delay of a terminal's changes, and of a shutdown."""


async def list_chats(chats: PersonChats, known_mark: str) -> Json:
    """Return the list's `mark`, and its `chats` unless that is `known_mark`. In that case, first wait for a change.

    Until there is one, no chat is read.
    """
    seen = chats.changes.count
    mark, states = await _marked_states(chats)
    if mark == known_mark:
        await chats.changes.wait(seen, LIST_WAIT_SECONDS)
        mark, states = await _marked_states(chats)
    if mark == known_mark:
        return {"mark": mark}

    def summaries() -> list[Json]:
        return [_summary(header, states.get(header.id) or _state(None)) for header in chats.store.headers()]

    return {"mark": mark, "chats": await asyncio.to_thread(summaries)}


async def watch_chat(chats: PersonChats, chat_id: str) -> AsyncGenerator[bytes, None]:
    """Yield server-sent events until no answer runs here: the whole `chat`, or null if it is gone, or its answer's `delta`.

    A tab follows an answer that another process writes by asking again.
    """
    while True:
        try:
            chat, running = await chats.read(chat_id)
        except ChatNotFound:
            yield encode_event({"chat": None})
            return
        if running is None:
            yield await asyncio.to_thread(_encode_chat, chat, {}, _state(None, bool(chat.writers)))
            return
        if running.has_ended.is_set() and not running.unsaved:  # Its last write may have followed the read.
            continue
        state, seen, position = _state(running, bool(chat.writers)), running.changes.count, running.arriving.position
        ahead = {running.turn.id: running.arriving.whole()}
        yield await asyncio.to_thread(_encode_chat, chat, ahead, state, running.arriving.progress)
        if not state["answer"]:
            return
        while not running.has_ended.is_set():
            if not await running.changes.wait(seen, KEEP_ALIVE_SECONDS):
                yield KEEP_ALIVE
                continue
            delta = running.arriving.since(position)
            seen, position = running.changes.count, running.arriving.position
            yield encode_event({"delta": _answer_view(delta), "progress": running.arriving.progress})


async def _marked_states(chats: PersonChats) -> tuple[str, dict[str, Json]]:
    """Return a mark that changes with the list, and the `_state` of each chat that has a running or unsaved answer."""
    stored = await asyncio.to_thread(chats.store.list_state)
    written = {chat_id for chat_id, _ in stored.writers}
    states = {chat_id: _state(chats.answers.get(chat_id), chat_id in written) for chat_id in sorted({*written, *chats.answers})}
    return _digest([chats.store.person, stored, states]), states


def _state(running: RunningAnswer | None, has_writer: bool = False) -> Json:
    """Return the ids of the `answer` that runs here and its `turn`, why it is `unsaved`, and whether any `is_running`."""
    if running is None or running.has_ended.is_set():
        unsaved = running.unsaved if running else ""
        return {"answer": None, "turn": None, "unsaved": unsaved, "is_running": has_writer and not unsaved}
    return {"answer": running.id, "turn": running.turn.id, "unsaved": running.unsaved, "is_running": True}


def _summary(header: ChatHeader, state: Json) -> Json:
    """Return a chat's entry in the list. Its `revision` changes whenever a tab has to read the chat again."""
    shown = replace(header, revision=0) if state["is_running"] else header  # A tab follows those writes by itself.
    return {"id": header.id, "title": header.title, "updated": header.updated, "revision": _digest([shown, state]), **state}


def _encode_chat(chat: Chat, ahead: Mapping[str, Answer], state: Json, progress: Json | None = None) -> bytes:
    """Encode the turns that a chat shows. `ahead` has the answers that are newer than the store's, by the id of their turn."""
    header = chat.header
    versions: dict[str | None, list[str]] = {}
    for turn in chat.turns:
        versions.setdefault(turn.parent, []).append(turn.id)
    elsewhere = {turn_id: place for turn_id, place in chat.writers.items() if turn_id not in ahead}
    turns = [
        _turn_view(turn, ahead.get(turn.id, turn.answer), versions[turn.parent], elsewhere.get(turn.id)) for turn in chat.path
    ]
    view = {
        **_summary(header, state),
        **asdict(chat.cut),
        "system": header.system,
        "seen": fingerprint(chat.turns),
        "turns": turns,
    }
    return encode_event({"chat": view, "progress": progress or {}})


def _turn_view(turn: Turn, answer: Answer, versions: Sequence[str], writer: str | None) -> Json:
    """Return a turn as JSON. `writer` is the place at which another process is writing its answer, if one is."""
    images = [each.key for each in turn.attachments if each.kind == "image"]
    documents = [asdict(each) for each in turn.attachments if each.kind == "document"]
    message = {"id": turn.id, "parent": turn.parent, "versions": versions, "prompt": turn.prompt}
    return message | {"images": images, "documents": documents, "writer": writer} | _answer_view(answer)


def _answer_view(answer: Answer) -> Json:
    """Return an answer as JSON. `asdict` would copy each of its thousands of origins."""
    content = {"text": answer.content.text, "origins": answer.content.origins}
    reasoning = {"text": answer.reasoning.text, "origins": answer.reasoning.origins}
    ending = {"finish": answer.finish, "error": answer.error, "stats": answer.stats, "route": answer.route}
    return {"content": content, "reasoning": reasoning, **ending}


def _digest(value: Any) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()
