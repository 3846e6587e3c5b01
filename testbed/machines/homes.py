"""Runs `dsd up` on loopback, and users who keep asking its gateway."""

import asyncio
import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import psutil

from dsd_core.local_state.home_files import Phase
from dsd_launcher.home import Home
from testbed.processes import spawn_async

STEP_SECONDS = 600.0
"""The limit for a start or a switch, which may include a download."""
ANSWER_TOKENS = 48


@asynccontextmanager
async def on_half_the_cores(*command: str) -> AsyncIterator[asyncio.StreamReader]:
    """Run one of two machines for the duration of the block, and yield its output."""
    threads = max(1, (psutil.cpu_count(logical=False) or 1) // 2)
    # A node that may give up sessions would take the whole model, and nothing would be split.
    environment = {"OMP_NUM_THREADS": str(threads), "DSD_SESSIONS": "4", **os.environ}
    async with spawn_async(*command, stdout=subprocess.PIPE, env=environment) as process:
        assert process.stdout
        yield process.stdout


async def printed(output: asyncio.StreamReader, pattern: str) -> str:
    """Read lines until one matches, and return the pattern's group."""
    async for line in output:
        if match := re.fullmatch(pattern, line.decode().rstrip()):
            return match[1]
    raise SystemExit("`dsd up` has ended")


@dataclass
class Users:
    """The outcomes of all requests."""

    answers: list[float] = field(default_factory=list)
    """When each complete answer ended."""
    failures: list[str] = field(default_factory=list)

    async def keep_asking(self, url: str) -> None:
        body = {"messages": [{"role": "user", "content": "Tell a story."}], "max_tokens": ANSWER_TOKENS, "stream": True}
        async with httpx.AsyncClient(timeout=STEP_SECONDS, trust_env=False) as http:
            while True:
                response = await http.post(f"{url}/v1/chat/completions", json=body)
                events = [json.loads(line[5:]) for line in response.text.splitlines() if line.startswith("data: {")]
                if any(choice["finish_reason"] for event in events for choice in event.get("choices", ())):
                    self.answers.append(time.perf_counter())
                else:
                    self.failures.append(f"{response.status_code} {response.text[-300:]}")
                    await asyncio.sleep(0.5)


async def url_once_serving(directory: Path) -> str:
    async with asyncio.timeout(STEP_SECONDS):
        while (state := Home(directory).read_state()).phase != Phase.SERVING or not (state.url and state.model):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return state.url


def up(home: Path, *arguments: str) -> AbstractAsyncContextManager[asyncio.StreamReader]:
    """Run `dsd up` on loopback, and yield its output. A home that has run before keeps its ports."""
    ports = () if home.exists() else (f"--listen=127.0.0.1:{free_port()}", f"--port={free_port()}")
    return on_half_the_cores(*_dsd("up", home), *arguments, *ports, "--no-browser")


def _dsd(command: str, home: Path) -> tuple[str, ...]:
    return sys.executable, "-m", "dsd_launcher", command, f"--data-dir={home}"


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
    return port
