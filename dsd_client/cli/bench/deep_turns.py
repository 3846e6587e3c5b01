"""Times a coding agent's next turn on a short cached conversation, and on the longest that there is time to prefill."""

import asyncio
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from dsd_client.chat.messages import FunctionTool, Message
from dsd_client.chat.request import ChatRequest, ToolChoice, prepare_chat
from dsd_client.processing.results import Stats
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_core.speculation.sampling.sampling import SamplingParams

MAX_DEPTH = 32_000
"""The longest conversation that is timed, in tokens. A longer conversation would evict more of the users' own."""
FIRST_CHARACTERS, TURN_CHARACTERS = 4000, 500
"""The code that starts the conversation, and that a timed turn adds: about 1,000 tokens and 120."""
GROWTH_SHARE = 0.6
"""The share of the remaining time and context that one step of growth plans to use. Prefill slows down with depth."""
RESERVED_TURNS = 3
"""The time that is left for the deep turn, in durations of the shallow one."""
MAX_DECODE_SECONDS = 8.0
SAMPLING = SamplingParams(temperature=1.0, top_p=0.95, seed=1)
PARAMETERS = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}
TOOL = FunctionTool.model_validate({"type": "function", "function": {"name": "read", "parameters": PARAMETERS}})


@dataclass(slots=True)
class DeepTurns:
    """The turns that have been timed so far, which stay usable however the run ends."""

    timed: list[Stats] = field(default_factory=list)

    async def measure(self, client: SwarmClient, tokens: int, deadline: float, say: Callable[[str], None]) -> None:
        """Time answers of `tokens` tokens until `deadline`, at which the caller must cancel this call. Raises DsdError."""
        clock = asyncio.get_running_loop().time
        context = await client.context_length()
        conversation = _Conversation(client, await asyncio.to_thread(_own_code), context)
        characters = min(FIRST_CHARACTERS, context // 4)
        grown = await conversation.turn(characters, 1)
        if grown is None or (shallow := await conversation.turn(TURN_CHARACTERS, tokens)) is None:
            return
        self.timed.append(shallow)
        depth, added = shallow.prompt_tokens, grown.prompt_tokens
        turn_tokens = depth - added
        limit = context - 2 * turn_tokens - tokens
        while depth < MAX_DEPTH:
            seconds_left = deadline - clock() - RESERVED_TURNS * shallow.seconds
            affordable = added * seconds_left / grown.seconds
            wanted = min(2 * depth, MAX_DEPTH - depth, GROWTH_SHARE * min(affordable, limit - depth))
            if wanted < turn_tokens:
                break
            say(f"a conversation of {depth + wanted:,.0f} tokens")
            characters = int(wanted * characters / added)
            if (grown := await conversation.turn(characters, 1)) is None:
                break
            depth, added = grown.prompt_tokens, grown.prompt_tokens - depth
        if depth > shallow.prompt_tokens and (deep := await conversation.turn(TURN_CHARACTERS, tokens)):
            self.timed.append(deep)


class _Conversation:
    """Asks about one piece of `code` after the other. Like reasoning, the answers are left out of the next prompt."""

    def __init__(self, client: SwarmClient, code: str, context: int) -> None:
        self._client = client
        self._code = code
        self._context = context
        self._messages: list[Message] = []
        self._caller = secrets.token_hex(8)  # An earlier report's prefix must not be found.

    async def turn(self, characters: int, tokens: int) -> Stats | None:
        """Add so much code, and return the statistics of the answer, or None if the context cannot hold them."""
        text = f"{self._code[:characters]}\n\nExplain this code in detail."
        messages = [*self._messages, Message.model_validate({"role": "user", "content": text})]
        chat = await prepare_chat(self._client, ChatRequest(messages, ToolChoice.of([TOOL], None)))
        if len(chat.prompt) + tokens > self._context:
            return None
        self._messages = [*messages, Message.model_validate({"role": "assistant", "content": "Go on."})]
        self._code = self._code[characters:]
        options = ConversationOptions(sampling=SAMPLING, grammar=chat.grammar, caller=self._caller)
        with suppress(TimeoutError):
            async with (
                asyncio.timeout(None) as limit,
                self._client.open_request(chat.prompt, max_new_tokens=tokens, **options) as request,
            ):
                async for _ in request:
                    if limit.when() is None:
                        limit.reschedule(asyncio.get_running_loop().time() + MAX_DECODE_SECONDS)
        return request.result.stats


def _own_code() -> str:
    """Return this package's source, which is public and at hand in every installation."""
    return "".join(path.read_text("utf-8") for path in sorted(Path(__file__).parents[2].rglob("*.py")))
