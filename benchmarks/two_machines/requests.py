"""Times chat requests over HTTP, and the share of the cores that the hypervisor stole meanwhile."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from http.client import HTTPConnection, HTTPResponse
from typing import Any

import psutil

from dsd_core.errors import DsdError
from testbed.emulation.gpu_profiles import USUAL_TOP_K
from testbed.emulation.internet import entered

SILENT_SECONDS = 600.0
"""llama-server sends nothing during a prefill."""
SAMPLING = {"top_p": 0.95, "top_k": USUAL_TOP_K, "min_p": 0}

Hook = Callable[[], None]


@dataclass(frozen=True, slots=True)
class Server:
    """A server on the loopback address of a network namespace, or of this machine if that is ""."""

    namespace: str
    port: int


@dataclass(frozen=True, slots=True)
class Timing:
    """A finished request. Times are in seconds."""

    ttft: float
    tpot: float
    seconds: float
    prompt_tokens: int
    tokens: int
    text: str
    steal: float
    stats: dict[str, Any]
    """The server's statistics of the request."""


def measure(
    server: Server, prompt: str, tokens: int, temperature: float, seed: int = 1, on_first_token: Hook | None = None
) -> Timing:
    """Block until the prompt is answered. Raises OSError or DsdError."""
    model = fetch(server, "/v1/models")["data"][0]["id"]
    fields = {"model": model, "max_tokens": tokens, "temperature": temperature, "seed": seed, **SAMPLING}
    stolen = psutil.cpu_times().steal
    timing = _ask(server, prompt, fields, on_first_token)
    steal = (psutil.cpu_times().steal - stolen) / timing.seconds / (psutil.cpu_count() or 1)
    return replace(timing, steal=steal)


def fetch(server: Server, path: str) -> Any:
    with _request(server, "GET", path) as response:
        return json.load(response)


def _ask(server: Server, prompt: str, fields: dict[str, Any], on_first_token: Hook | None) -> Timing:
    streamed = {"stream": True, "stream_options": {"include_usage": True}}
    body = json.dumps({"messages": [{"role": "user", "content": prompt}], **fields, **streamed})
    began, pieces, seen = time.perf_counter(), list[tuple[float, str]](), dict[str, Any]()
    with _request(server, "POST", "/v1/chat/completions", body) as response:
        for line in response:
            if line.startswith(b"data: {"):
                event = json.loads(line.removeprefix(b"data: "))
                if "error" in event:
                    raise DsdError(f"a request failed: {event['error']}")
                seen |= {name: value for name, value in event.items() if value}
                texts = (choice["delta"].get("content") for choice in event["choices"])
                pieces += [(time.perf_counter() - began, text) for text in texts if text]
                if pieces and on_first_token:
                    on_first_token()
                    on_first_token = None
    if not pieces:
        raise DsdError("an answer was empty", "choose other prompts with --first")
    first, last, usage = pieces[0][0], pieces[-1][0], seen["usage"]
    tokens, text = usage["completion_tokens"], "".join(text for _, text in pieces)
    stats = seen.get("dsd") or seen.get("timings") or {}
    return Timing(first, (last - first) / max(1, tokens - 1), last, usage["prompt_tokens"], tokens, text, 0.0, stats)


@contextmanager
def _request(server: Server, method: str, path: str, body: str | None = None) -> Iterator[HTTPResponse]:
    with closing(HTTPConnection("127.0.0.1", server.port, timeout=SILENT_SECONDS)) as connection:
        with entered(server.namespace) if server.namespace else nullcontext():
            connection.request(method, path, body, {"Content-Type": "application/json"})
        with connection.getresponse() as response:
            if response.status != 200:
                raise DsdError(f"{path} answered with {response.status}: {response.read().decode().strip()}")
            yield response
