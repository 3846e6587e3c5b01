"""What tabs see of a person's chats: the list, and one chat with its running answer."""

import asyncio
import hashlib
from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

from dsd_client.chat_store.errors import ChatNotFound
from dsd_client.chat_store.records import Answer, Chat, ChatHeader, Turn
from dsd_client.gateway.chats.messages import Json
from dsd_client.gateway.chats.person_chats import PersonChats
from dsd_client.gateway.chats.running_answer import RunningAnswer
from dsd_client.gateway.engine.generation import KEEP_ALIVE_SECONDS
from dsd_client.gateway.http.sse import KEEP_ALIVE, encode_event

LIST_WAIT_SECONDS = 2.0
"""How long a request for the list waits for a change. It bounds the delay of a terminal's changes, and of a shutdown."""


async def list_chats(chats: PersonChats, known_mark: str) -> Json:
    """Return the list's `mark`, and its `chats` unless that is `known_mark`. In that case, first wait for a change."""
    seen = chats.changes.count
    listed = await _listed(chats)
    if listed["mark"] == known_mark and await chats.changes.wait(seen, LIST_WAIT_SECONDS):
        listed = await _listed(chats)
    return {"mark": known_mark} if listed["mark"] == known_mark else listed


async def watch_chat(chats: PersonChats, chat_id: str) -> AsyncGenerator[bytes, None]:
    """Yield server-sent events until no answer runs: the whole `chat`, which is null if it is gone, or its answer's `delta`."""
    while True:
        try:
            chat, running = await chats.read(chat_id)
        except ChatNotFound:
            yield encode_event({"chat": None})
            return
        if running is None:
            yield await asyncio.to_thread(_encode_chat, chat, {}, _state(None))
            return
        if running.has_ended.is_set() and not running.unsaved:  # Its last write may have followed the read.
            continue
        state, seen, position = _state(running), running.changes.count, running.arriving.position
        ahead = {running.turn.id: running.arriving.whole()}
        yield await asyncio.to_thread(_encode_chat, chat, ahead, state, running.arriving.progress)
        if not state["answer"]:
            return
        is_last = chat.header.head == running.turn.id  # A terminal may have gone on, and a tab extends the last turn.
        while not running.has_ended.is_set():
            if not await running.changes.wait(seen, KEEP_ALIVE_SECONDS):
                yield KEEP_ALIVE
                continue
            delta = running.arriving.since(position)
            seen, position = running.changes.count, running.arriving.position
            yield encode_event({"delta": _answer_view(delta), "progress": running.arriving.progress}) if is_last else KEEP_ALIVE


async def _listed(chats: PersonChats) -> Json:
    states = {chat_id: _state(answer) for chat_id, answer in chats.answers.items()}

    def read() -> Json:
        summaries = [_summary(header, states.get(header.id) or _state(None)) for header in chats.store.headers()]
        return {"mark": _digest([summary["revision"] for summary in summaries]), "chats": summaries}

    return await asyncio.to_thread(read)


def _state(running: RunningAnswer | None) -> Json:
    """Return the id of the `answer` that runs, if any, and why it is `unsaved`, or ""."""
    if running is None:
        return {"answer": None, "unsaved": ""}
    return {"answer": None if running.has_ended.is_set() else running.id, "unsaved": running.unsaved}


def _summary(header: ChatHeader, state: Json) -> Json:
    """Return a chat's entry in the list. Its `revision` changes whenever a tab has to read the chat again."""
    shown = replace(header, revision=0) if state["answer"] else header  # A tab gets the text of those writes as deltas.
    return {"id": header.id, "title": header.title, "revision": _digest([shown, state]), **state}


def _encode_chat(chat: Chat, ahead: Mapping[str, Answer], state: Json, progress: Json | None = None) -> bytes:
    """Encode the turns that a chat shows. `ahead` has the answers that are newer than the store's, by the id of their turn."""
    header = chat.header
    versions: dict[str | None, list[str]] = {}
    for turn in chat.turns:
        versions.setdefault(turn.parent, []).append(turn.id)
    turns = [_turn_view(turn, ahead.get(turn.id, turn.answer), versions[turn.parent]) for turn in chat.path]
    cuts = {"first_turn": header.first_turn, "first_reasoning": header.first_reasoning}
    view = {**_summary(header, state), **cuts, "system": header.system, "turns": turns}
    return encode_event({"chat": view, "progress": progress or {}})


def _turn_view(turn: Turn, answer: Answer, versions: Sequence[str]) -> Json:
    images = [each.key for each in turn.attachments if each.kind == "image"]
    documents = [asdict(each) for each in turn.attachments if each.kind == "document"]
    message = {"id": turn.id, "versions": versions, "prompt": turn.prompt, "images": images, "documents": documents}
    return message | _answer_view(answer)


def _answer_view(answer: Answer) -> Json:
    """Return an answer as JSON. `asdict` would copy each of its thousands of origins."""
    content = {"text": answer.content.text, "origins": answer.content.origins}
    reasoning = {"text": answer.reasoning.text, "origins": answer.reasoning.origins}
    ending = {"finish": answer.finish, "error": answer.error, "stats": answer.stats, "route": answer.route}
    return {"content": content, "reasoning": reasoning, **ending}


def _digest(value: Any) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()
