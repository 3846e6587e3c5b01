"""A coding agent whose conversation grows by tool results of real source code, and the times of its turns over HTTP."""

import json
import sysconfig
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cache
from http.client import HTTPConnection, HTTPResponse
from itertools import count, pairwise
from pathlib import Path
from typing import Any

from benchmarks.devices.machines import Machine
from dsd_core.errors import DsdError
from dsd_core.speculation.sampling.sampling import SamplingParams

HTTP_PORT, MODEL_NAME = 4180, "target"
CHAT_PATH = "/v1/chat/completions"
SILENT_SECONDS = 900.0
"""llama-server sends nothing during a prefill."""
CHARACTERS_PER_TOKEN = 4.3
MAX_RESULT_TOKENS = 600
TITLE_TOKENS = 12
AGENT_DISTANCE_CHARACTERS = 700_000
"""Agents start this far apart in the code, which is more than a context holds."""
PARAMETERS = {"type": "object", "properties": {"path": {"type": "string"}, "text": {"type": "string"}}, "required": ["path"]}
TOOLS = [
    {"type": "function", "function": {"name": name, "description": f"The {name} tool.", "parameters": PARAMETERS}}
    for name in ("read", "write", "edit", "search")
]


@dataclass(frozen=True, slots=True)
class Turn:
    prompt_tokens: int
    uncached_tokens: int
    tokens: int
    """The number of tokens in the answer."""
    accepted_drafts: int
    """The accepted drafts as llama-server reports them, or else 0."""
    ttft_ms: float
    gaps_ms: Sequence[float]
    """The waits between the pieces of the answer."""
    first_token_at: float
    """A reading of `time.monotonic`."""
    frames: int = 0
    late_frames: int = 0
    """The frames with late inputs as in DSD's statistics, or else 0."""

    @property
    def tpot_ms(self) -> float:
        return sum(self.gaps_ms) / (self.tokens - 1)


class Agent:
    """Has read about `depth` tokens, and adds `fields` to its requests. Like reasoning, answers stay out of the next prompt."""

    def __init__(self, number: int, depth: int, team: int, sampling: SamplingParams, **fields: object) -> None:
        """Agents of teams of other sizes share no prefix. A hybrid would replay a turn that an earlier team has gone past."""
        self.number = number
        self.messages: list[dict[str, Any]] = [
            {"role": "system", "content": f"{number} of {team}: You edit code."},
            {"role": "user", "content": "Find the bug."},
        ]
        # All are named, since the servers' defaults differ.
        sampled = {name: getattr(sampling, name) for name in ("temperature", "top_p", "top_k", "min_p")}
        self._fields = {"model": MODEL_NAME, "messages": self.messages, "tools": TOOLS, **sampled, **fields}
        self._offset = AGENT_DISTANCE_CHARACTERS * number
        self.read_code(depth)
        self._first_messages = len(self.messages)

    def rewind(self) -> None:
        """Forget all that it has read since its start. It goes on with code that it has not seen."""
        del self.messages[self._first_messages :]

    def prefill(self, machine: Machine) -> int:
        """Block until the server on `machine` has cached the conversation, and return its tokens. Raises DsdError."""
        with request(machine, "POST", CHAT_PATH, json.dumps(self._fields | {"max_tokens": 2})) as response:
            return int(json.load(response)["usage"]["prompt_tokens"])

    def turn(self, machine: Machine, tokens: int) -> Turn:
        """Block until the server on `machine` has streamed an answer of `tokens` tokens. Raises DsdError."""
        streamed = {"stream": True, "stream_options": {"include_usage": True}}
        body = json.dumps({**self._fields, **streamed, "max_tokens": tokens, "seed": self._offset})
        started, times, last = time.monotonic(), list[float](), dict[str, Any]()
        stats = dict[str, Any]()
        with request(machine, "POST", CHAT_PATH, body) as response:
            for line in response:
                if b'"error":' in line:
                    raise DsdError(f"a turn failed: {line.decode().strip()}")
                if line.startswith(b"data: {"):
                    last = json.loads(line.removeprefix(b"data: "))
                    stats = last.get("dsd", stats)
                    times += [time.monotonic() for choice in last["choices"] if choice["delta"].get("content")]
        if not (usage := last.get("usage")) or len(times) < 2:
            raise DsdError("an answer was too short to time; raise --tokens")
        return Turn(
            prompt_tokens=usage["prompt_tokens"],
            uncached_tokens=usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"],
            tokens=usage["completion_tokens"],
            accepted_drafts=last.get("timings", {}).get("draft_n_accepted", 0),
            ttft_ms=1000 * (times[0] - started),
            gaps_ms=[1000 * (later - earlier) for earlier, later in pairwise(times)],
            first_token_at=times[0],
            frames=stats.get("frames", 0),
            late_frames=stats.get("late_frames", 0),
        )

    def read_code(self, tokens: int) -> None:
        """Append tool calls whose results have about `tokens` tokens in all."""
        full_results, rest = divmod(tokens, MAX_RESULT_TOKENS)
        for length in [MAX_RESULT_TOKENS] * full_results + [rest + 1]:
            start = self._offset % len(_code())
            self._offset = start + int(length * CHARACTERS_PER_TOKEN)
            call = {"id": f"c{start}", "type": "function", "function": {"name": "read", "arguments": '{"path": "a.py"}'}}
            self.messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
            self.messages.append({"role": "tool", "tool_call_id": call["id"], "content": _code()[start : self._offset]})


class Titles:
    """Asks for a chat's title, as apps do between an agent's turns. Each request is a new conversation, and has `fields`."""

    def __init__(self, **fields: object) -> None:
        self._fields = {"model": MODEL_NAME, "max_tokens": TITLE_TOKENS, **fields}
        self._numbers = count()

    def ask(self, machine: Machine) -> None:
        """Block until the server on `machine` has answered. Raises DsdError."""
        messages = [{"role": "user", "content": f"{next(self._numbers)}: Write a title for a chat about finding a bug."}]
        with request(machine, "POST", CHAT_PATH, json.dumps({**self._fields, "messages": messages})) as response:
            response.read()


@contextmanager
def request(machine: Machine, method: str, path: str, body: str | None = None, port: int = HTTP_PORT) -> Iterator[HTTPResponse]:
    """Yield the response of the server on `machine`. Raises OSError, or DsdError for a refusal."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=SILENT_SECONDS)) as connection:
        with machine.host.entered():
            connection.request(method, path, body, {"Content-Type": "application/json"})
        with connection.getresponse() as response:
            if response.status != 200:
                raise DsdError(f"{path} answered with {response.status}: {response.read().decode().strip()}")
            yield response


@cache
def _code() -> str:
    """Return the top-level modules of Python's standard library as one text."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    return "".join(path.read_text("utf-8", errors="ignore") for path in modules)
