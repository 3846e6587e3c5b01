"""Runs the page's answers as streamed chat completions, through the same translation, admission and backlog as the API's."""

import asyncio
from collections.abc import AsyncGenerator, Hashable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from dsd_client.chat_store.records import Chat, Cut
from dsd_client.chat_store.store import ChatStore
from dsd_client.gateway.chats.messages import Json, request_messages
from dsd_client.gateway.engine.generation import GenerationRequest
from dsd_client.gateway.gateway import Gateway, stream_failure
from dsd_client.gateway.http.backlog import RequestBacklog
from dsd_client.gateway.http.endpoint import stream_events
from dsd_client.gateway.http.sse import encode_event
from dsd_client.gateway.models.switch_consent import consent_to_switch
from dsd_client.gateway.openai.requests import ChatRequest
from dsd_client.gateway.openai.routes import translate_chat
from dsd_client.gateway.protocol.events import ResponseWriter
from dsd_client.swarm.conversation_options import ChatKey

FIXED_FIELDS = {"stream": True, "truncation": "reasoning", "dsd": {"tokens": True}}
"""In a full context, the gateway leaves out old reasoning. Whether a turn goes too is for the user to decide."""


@dataclass(frozen=True, slots=True)
class Completions:
    """The completions that one request of the page asks for. `options` are fields of a chat completion, such as `seed`."""

    gateway: Gateway
    backlog: RequestBacklog
    caller: str
    sender: Hashable
    options: Mapping[str, Any]
    may_switch: bool
    """Whether the user has agreed that the swarm switches to the model of `options`."""
    chat_key: ChatKey | None = None

    async def complete(self, store: ChatStore, chat: Chat) -> AsyncGenerator[bytes, None]:
        """Yield the server-sent events of the answer to a chat's last turn. Any failure is the last event."""
        is_continued = chat.path[-1].answer.has_output
        try:
            load = partial(store.attachment, chat.header.id)
            messages = await asyncio.to_thread(request_messages, chat, load, is_continued=is_continued)
            body = {"messages": messages, **self.options, **FIXED_FIELDS}
            if is_continued:
                body["continue_final_message"] = True
            key = await asyncio.to_thread(store.keys.of, chat.header.id)
            async with aclosing(replace(self, chat_key=key).stream(body)) as events:
                async for event in events:
                    yield event
        except Exception as error:
            yield encode_event(stream_failure(error).body)

    async def stream(self, body: Json) -> AsyncGenerator[bytes, None]:
        """Yield the events of /v1/chat/completions for `body`, and then its `context_length`. An early error is raised."""
        with self.backlog.holding(_characters(body)):
            request = await asyncio.to_thread(ChatRequest.model_validate, body)
            generations: list[GenerationRequest] = []

            async def translate() -> tuple[GenerationRequest, ResponseWriter]:
                with consent_to_switch(self.may_switch):
                    generation, writer = await translate_chat(self.gateway, request, self.caller)
                generation.options["chat_key"] = self.chat_key
                generations.append(generation)
                return generation, writer

            async with aclosing(stream_events(self.gateway, self.sender, translate)) as events:
                async for event in events:
                    yield event
            if generations:
                yield encode_event({"context_length": generations[-1].context_length})

    async def count_tokens(self, store: ChatStore, chat: Chat, first_turn: int) -> tuple[int, int]:
        """Return the tokens of the last prompt from `first_turn` on, without earlier reasoning, and the context length."""
        shorter = chat.with_cut(chat.path[-1].id, Cut(first_turn, first_reasoning=len(chat.path)))
        messages = await asyncio.to_thread(request_messages, shorter, partial(store.attachment, chat.header.id))
        with self.backlog.holding(_characters(messages)), consent_to_switch(self.may_switch):
            request = await asyncio.to_thread(ChatRequest.model_validate, {"messages": messages, **self.options})
            tokens = await self.gateway.tokenize(request.as_inference(), self.caller)
            async with self.gateway.reading(request.model) as model:
                return len(tokens), await model.client.context_length()


def _characters(value: Any) -> int:
    """Return the length of all strings in a JSON value, which is about the size that it would have as a request's body."""
    if isinstance(value, dict | list):
        return sum(map(_characters, value.values() if isinstance(value, dict) else value))
    return len(value) if isinstance(value, str) else 0
