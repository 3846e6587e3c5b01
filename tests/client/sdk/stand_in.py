"""A stand-in for the internal client, which needs no swarm and no model."""

import asyncio
import json
from dataclasses import replace
from typing import ClassVar

from dsd_client.chat.chat_arguments import read_tools
from dsd_client.processing.results import Chunk, PromptScores
from dsd_client.sdk.chat_answer import Call, ChatAnswer, ChatChunk

RESULT = PromptScores((), 0, 0, (), 0.0).as_result()


class StandIn:
    """Each completion plays the next entry of `script`, or else echoes the last message.

    An entry lists its steps: a string is text, a (name, arguments) pair is a call, an exception is raised, and a function's
    result is awaited.
    """

    is_public = False
    script: ClassVar[list]
    requests: ClassVar[list]
    """The messages and options of each completion."""
    outages: ClassVar[list]
    """The errors of the next attempts to connect."""
    events: ClassVar[list]
    running = 0
    dropped_messages = 0
    """The number of messages that each answer reports as left out of its prompt."""
    target = None

    def __init__(self, config):
        self.join = config.join

    async def __aenter__(self):
        self.events.append(f"open {self.join}")
        await asyncio.sleep(0)
        if self.outages:
            raise self.outages.pop(0)
        return self

    async def __aexit__(self, kind, *_):
        self.events.append("abandon" if kind else "close")

    async def is_model_replaced(self):
        return False

    async def pause(self): ...

    def resume(self): ...

    async def stream_chat(self, messages, *, deadline, documents=None, **options):
        self.requests.append((messages, options))
        type(self).deadline = deadline
        _, functions = read_tools(options["tools"], options["tool_choice"])
        text, calls = "", ()
        type(self).running += 1
        try:
            for step in self.script.pop(0) if self.script else [messages[-1]["content"]]:
                if isinstance(step, BaseException):
                    raise step
                if callable(step):
                    await deadline.wait(step)
                elif isinstance(step, str):
                    yield ChatChunk(step, "", ChatAnswer(text := text + step))
                else:
                    calls += (Call(f"call_{len(calls)}", step[0], json.dumps(step[1]), functions.get(step[0])),)
        finally:
            type(self).running -= 1
        result = replace(RESULT, stats=replace(RESULT.stats, prompt_tokens=len(messages), new_tokens=len(text) + len(calls)))
        yield ChatChunk("", "", ChatAnswer(text, calls=calls, result=result, dropped_messages=self.dropped_messages))

    async def complete(self, prompt, max_new_tokens, stop, options, deadline):
        async for chunk in self.stream_chat([{"content": prompt}], deadline=deadline, tools=(), tool_choice=None):
            yield chunk.answer.result or Chunk((), (), chunk.text)


def forever():
    return asyncio.Event().wait()
