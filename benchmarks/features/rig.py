"""The processes that the jobs share, each started at its first use, and what a job gets for one run."""

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import httpx

from benchmarks.embeddings.embeddings import llama_server
from benchmarks.features.meter import Cost, metered
from benchmarks.features.model import WORDS, write_model, write_projector
from dsd_client import Client
from dsd_engine.llama_cpp.tokenizer.vocabulary_process import MAX_SHARED_BYTES
from dsd_engine.model.cpu_cores import THREADS_VARIABLE
from testbed.processes import spawn_async

LONG_CONTEXT, SHORT_CONTEXT = 131_072, 2048
TIMEOUT_SECONDS = 120.0
LONG_TEXT = "a " * MAX_SHARED_BYTES
"""The first such text starts a second tokenizer process, which would otherwise count towards whichever row comes first."""


class WrongResult(Exception):
    """A job did not give its result, so its cost means nothing."""


@dataclass(frozen=True, slots=True)
class Server:
    """A gateway with its node, or llama-server."""

    http: httpx.AsyncClient
    pid: int
    node_pid: int | None = None
    join: str = ""


class Rig(AsyncExitStack):
    def __init__(self, llama_server: str | None) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="dsd-features-")))
        self.enter_context(patch.dict(os.environ, {THREADS_VARIABLE: "1"}))  # Further threads would count their spinning.
        self.server_pids: list[int] = []
        self._program = llama_server
        self._servers: dict[tuple[int, bool], Server] = {}
        self._client: Client | None = None
        self._projector = self.folder / "mmproj.gguf"
        write_projector(self._projector)
        for context in LONG_CONTEXT, SHORT_CONTEXT:
            write_model(self.model(context), context, is_quadratic=context == SHORT_CONTEXT)

    def model(self, context: int = LONG_CONTEXT) -> Path:
        return self.folder / f"model-{context}.gguf"

    async def server(self, context: int = LONG_CONTEXT, *, is_rival: bool = False) -> Server:
        if (context, is_rival) not in self._servers:
            self._servers[context, is_rival] = await (self._start_rival(context) if is_rival else self._start_swarm(context))
        return self._servers[context, is_rival]

    async def client(self) -> Client:
        if self._client is None:
            self._client = await self.enter_async_context(Client((await self.server()).join, str(self.model())))
            self._client.target.encode(LONG_TEXT)
        return self._client

    async def _start_swarm(self, context: int) -> Server:
        model = f"--model={self.model(context)}"
        with socket.create_server(("127.0.0.1", 0)) as free:
            listen = f"--listen=127.0.0.1:{free.getsockname()[1]}"
        alone = "--no-lan", "--no-port-mapping", "--prefix-cache-disk=0"  # Its writes would fall into later rows.
        sizes = "--memory=1", f"--context-length={context}", "--peer-share=1"
        node, ready = await self._start("dsd_node", "start", model, listen, *alone, *sizes)
        options = f"--join={ready['join']}", f"--mmproj={self._projector}", "--speculation=off", "--temperature=0"
        gateway, listening = await self._start("dsd_client", "serve", model, *options, "--host=127.0.0.1", "--port=0")
        http = await self._connect(listening["url"])
        await http.post("/tokenize", json={"content": LONG_TEXT})
        return Server(http, gateway, node, ready["join"])

    async def _start(self, *command: str) -> tuple[int, Any]:
        """Return the id of a new process, and the line with which it is ready."""
        line = sys.executable, "-m", *command, "--json", "--log-format=json", f"--data-dir={tempfile.mkdtemp(dir=self.folder)}"
        log = self.folder / f"{len(self.server_pids)}.log"
        starting = spawn_async(*line, stdout=subprocess.PIPE, stderr=self.enter_context(log.open("w")))
        process = await self.enter_async_context(starting)
        self.server_pids.append(process.pid)
        assert process.stdout
        if not (ready := await process.stdout.readline()):
            raise WrongResult(f"{command[0]} did not start: {log.read_text()}")
        return process.pid, json.loads(ready)

    async def _start_rival(self, context: int) -> Server:
        assert self._program
        files = "--model", str(self.model(context)), "--mmproj", str(self._projector)
        options = "--ctx-size", str(context), "--threads", "1", "--temp", "0", "--reasoning", "off", "--log-disable"
        url, pid = await self.enter_async_context(llama_server([self._program, *files, *options]))
        self.server_pids.append(pid)
        return Server(await self._connect(url), pid)

    async def _connect(self, url: str) -> httpx.AsyncClient:
        return await self.enter_async_context(httpx.AsyncClient(base_url=url, timeout=TIMEOUT_SECONDS, trust_env=False))


@dataclass(slots=True)
class Run:
    """One run of a job. Its texts are new to every cache."""

    rig: Rig
    size: int
    random: Random
    is_rival: bool = False
    cost: Cost = field(default_factory=Cost)
    node_cost: Cost | None = None
    all_seconds: float = 0.0
    """The CPU time of all that was measured, of which `cost` is only the last part."""

    async def server(self, context: int = LONG_CONTEXT) -> Server:
        return await self.rig.server(context, is_rival=self.is_rival)

    def prose(self, words: int) -> str:
        return " ".join(self.random.choices(WORDS, k=words))

    def new_folder(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.rig.folder))

    @contextmanager
    def timing(self, server: Server | None = None, *, is_local: bool = False) -> Iterator[None]:
        """Measure a server and its node. Without one, or if the work `is_local`, this process stands for the gateway."""
        with ExitStack() as meters:
            if server and server.node_pid:
                self.node_cost = meters.enter_context(metered(server.node_pid))
            root = os.getpid() if server is None or is_local else server.pid
            self.cost = meters.enter_context(metered(root, self.rig.server_pids))
            yield
        self.all_seconds += self.cost.seconds + (self.node_cost.seconds if self.node_cost else 0)


def require(is_right: object, result: object) -> None:
    if not is_right:
        shown = str(result)
        raise WrongResult(shown if len(shown) < 600 else f"{shown[:300]} ... {shown[-300:]}")


def require_output(text: str, tokens: int) -> None:
    """Check that `text` has the model's words, as often as they occur in so many tokens."""
    require(text.count(WORDS[0]) >= max(1, tokens // len(WORDS)), text)
