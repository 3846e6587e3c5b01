"""A coding agent whose conversation grows by tool results of real source code, and the times of its turns over HTTP."""

import json
import sysconfig
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cache
from http.client import HTTPConnection, HTTPResponse
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.devices.machines import Machine
from dsd_core.errors import DsdError

HTTP_PORT, MODEL_NAME = 4180, "target"
SILENT_SECONDS = 900.0
"""llama-server sends nothing during a prefill."""
CHARACTERS_PER_TOKEN = 4.3
MAX_RESULT_TOKENS = 600
AGENT_DISTANCE_CHARACTERS = 700_000
"""Agents start this far apart in the code, which is more than a context holds."""
SAMPLING = {"temperature": 0.7, "top_p": 0.95, "top_k": 20, "min_p": 0}
PARAMETERS = {"type": "object", "properties": {"path": {"type": "string"}, "text": {"type": "string"}}, "required": ["path"]}
TOOLS = [
    {"type": "function", "function": {"name": name, "description": f"The {name} tool.", "parameters": PARAMETERS}}
    for name in ("read", "write", "edit", "search")
]


@dataclass(frozen=True, slots=True)
class Turn:
    prompt_tokens: int
    uncached_tokens: int
    ttft_ms: float
    tpot_ms: float
    stall_ms: float
    """The longest wait between two pieces of the answer."""


class Agent:
    """Asks the server on `machine` for answers of `tokens` tokens. Like reasoning, they are left out of the next prompt."""

    def __init__(self, machine: Machine, number: int, tokens: int) -> None:
        self.depth = 0
        """The tokens of the last prompt."""
        self._machine = machine
        self._tokens = tokens
        self._offset = AGENT_DISTANCE_CHARACTERS * number
        self._messages: list[dict[str, Any]] = [
            {"role": "system", "content": f"{number}: You edit code."},
            {"role": "user", "content": "Find the bug."},
        ]

    def turn(self, seed: int, new_tokens: int) -> Turn:
        """Read about `new_tokens` tokens of code, and block until the answer has ended. Raises DsdError."""
        self._read_code(new_tokens)
        fields = {"model": MODEL_NAME, "messages": self._messages, "tools": TOOLS, "max_tokens": self._tokens, "seed": seed}
        body = json.dumps({**fields, **SAMPLING, "stream": True, "stream_options": {"include_usage": True}})
        started, times, usage = time.monotonic(), list[float](), None
        with request(self._machine, "POST", "/v1/chat/completions", body) as response:
            for line in response:
                if b'"error":' in line:
                    raise DsdError(f"a turn failed: {line.decode().strip()}")
                if line.startswith(b"data: {"):
                    event = json.loads(line.removeprefix(b"data: "))
                    usage = event.get("usage") or usage
                    times += [time.monotonic() for choice in event["choices"] if choice["delta"].get("content")]
        if usage is None or len(times) < 2:
            raise DsdError("an answer was too short to time; raise --tokens")
        self.depth = usage["prompt_tokens"]
        return Turn(
            prompt_tokens=self.depth,
            uncached_tokens=self.depth - usage["prompt_tokens_details"]["cached_tokens"],
            ttft_ms=1000 * (times[0] - started),
            tpot_ms=1000 * (times[-1] - times[0]) / (usage["completion_tokens"] - 1),
            stall_ms=1000 * max(later - earlier for earlier, later in pairwise(times)),
        )

    def _read_code(self, tokens: int) -> None:
        full_results, rest = divmod(tokens, MAX_RESULT_TOKENS)
        for length in [MAX_RESULT_TOKENS] * full_results + [rest + 1]:
            start = self._offset % len(_code())
            self._offset = start + int(length * CHARACTERS_PER_TOKEN)
            call = {"id": f"c{start}", "type": "function", "function": {"name": "read", "arguments": '{"path": "a.py"}'}}
            self._messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
            self._messages.append({"role": "tool", "tool_call_id": call["id"], "content": _code()[start : self._offset]})


@contextmanager
def request(machine: Machine, method: str, path: str, body: str | None = None) -> Iterator[HTTPResponse]:
    """Yield the response of the server on `machine`. Raises OSError."""
    with closing(HTTPConnection("127.0.0.1", HTTP_PORT, timeout=SILENT_SECONDS)) as connection:
        with machine.host.entered():
            connection.request(method, path, body, {"Content-Type": "application/json"})
        with connection.getresponse() as response:
            yield response


@cache
def _code() -> str:
    """Return the top-level modules of Python's standard library as one text."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))
    return "".join(path.read_text("utf-8", errors="ignore") for path in modules)
