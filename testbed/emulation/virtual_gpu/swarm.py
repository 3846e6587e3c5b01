"""`dsd up` on machines with virtual cards, over loopback, and conversations with its gateway."""

import asyncio
import os
import re
import socket
import subprocess
import sys
from asyncio.subprocess import Process
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import psutil

from dsd_core.errors import DsdError
from dsd_core.local_state.home_files import Phase
from dsd_core.system.tasks import in_background
from dsd_launcher.home import Home
from testbed.emulation.virtual_gpu.hollow_downloads import skipped_downloads
from testbed.emulation.virtual_gpu.hollow_hub import HollowHub
from testbed.emulation.virtual_gpu.host import DOWNLOADS
from testbed.emulation.virtual_gpu.machine import Machine
from testbed.emulation.virtual_gpu.model_cache import cache_drafter, cache_hashes
from testbed.emulation.virtual_gpu.rig import Rig, hollow_directory
from testbed.emulation.virtual_gpu.vocabulary import words
from testbed.processes import run_to_end, spawn_async

START_SECONDS = REQUEST_SECONDS = 600.0
POLL_SECONDS = 0.2
JOIN_COMMAND = re.compile(r"dsd up --join ([\w-]+)")


@dataclass(slots=True)
class Member:
    """A machine's running `dsd up`."""

    machine: Machine
    process: Process
    address: str
    url: str

    @property
    def home(self) -> Home:
        return Home(self.machine.folder / "home")

    @property
    def is_serving(self) -> bool:
        state = self.home.read_state()
        return state.phase == Phase.SERVING and bool(state.url and state.model)

    @property
    def log(self) -> str:
        """The output of `dsd up`, with the logs of its node and gateway."""
        return (self.machine.folder / "output").read_text()

    @property
    def downloads(self) -> Counter[str]:
        """The bytes of each tensor that the machine has fetched under `dsd_up_from`, by `SOURCE_HASH/NAME`."""
        return skipped_downloads(Path(self.machine.environment[DOWNLOADS]))

    @property
    def host_bytes(self) -> int:
        """The real memory that its processes take, without mapped files."""
        total = 0
        for process in psutil.Process(self.process.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                memory = process.memory_info()
                total += memory.rss - memory.shared
        return total

    async def context_length(self) -> int:
        """Return the context that its gateway tells apps."""
        async with httpx.AsyncClient(base_url=self.url, timeout=REQUEST_SECONDS, trust_env=False) as http:
            return int((await http.get("/v1/models")).json()["data"][0]["max_model_len"])

    async def dsd(self, *arguments: str) -> "subprocess.CompletedProcess[str]":
        """Run a command in another terminal of this machine."""
        command = sys.executable, "-m", "dsd_launcher", *arguments, f"--data-dir={self.home.directory}"
        return await run_to_end(*command, stderr=subprocess.STDOUT, env=os.environ | self.machine.environment)

    async def kill(self) -> None:
        """End all of its processes at once, like a power cut."""
        if self.process.returncode is None:
            launcher = psutil.Process(self.process.pid)
            for process in (launcher, *launcher.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        await self.process.wait()


@asynccontextmanager
async def dsd_up(
    rig: Rig, model: Path, machines: Sequence[Machine], *flags: str, layers: Sequence[str] = ()
) -> AsyncIterator[list[Member]]:
    """Run `dsd up` on each machine, and yield when all serve. Each has the model, its hashes and its drafter already.

    `layers` names each machine's span, which DSD chooses otherwise. Other settings go into a machine's `environment`.
    """
    for machine in machines:
        cache_drafter(rig, model, machine)
        cache_hashes(model, machine)
    async with _running(machines, [str(model), *flags], [str(model), *flags], layers) as members:
        yield members


@asynccontextmanager
async def dsd_up_computing(
    model: Path, machines: Sequence[Machine], *flags: str, layers: Sequence[str] = ()
) -> AsyncIterator[list[Member]]:
    """Do the same with a model that has real weights, on cards that compute. Nothing is cached beforehand."""
    async with _running(machines, [str(model), *flags], [str(model), *flags], layers) as members:
        yield members


@asynccontextmanager
async def dsd_up_from(hub: HollowHub, model: str, machines: Sequence[Machine], *flags: str) -> AsyncIterator[list[Member]]:
    """Run `dsd up MODEL` on the first machine and `dsd up --join` on the others. They have nothing but access to `hub`.

    They read headers from it, and only note their downloads of tensors. Their span files are holes on a tmpfs.
    """
    with hollow_directory() as caches:
        for index, machine in enumerate(machines):
            connect_to_hub(machine, hub, Path(caches, str(index)))
        async with _running(machines, [model, *flags], flags, ()) as members:
            yield members


def connect_to_hub(machine: Machine, hub: HollowHub, cache: Path) -> None:
    """Let a machine read headers from `hub`, only note its downloads of tensors, and keep its files in `cache`."""
    places = {"HF_HOME": str(cache), "HF_HUB_CACHE": str(cache / "hub"), DOWNLOADS: str(machine.folder / "downloads")}
    machine.environment |= hub.environment | places


@asynccontextmanager
async def _running(
    machines: Sequence[Machine], founding: Sequence[str], joining: Sequence[str], layers: Sequence[str]
) -> AsyncIterator[list[Member]]:
    members, cleanup = list[Member](), AsyncExitStack()
    try:
        async with asyncio.timeout(START_SECONDS):
            arguments = founding
            for index, machine in enumerate(machines):
                members.append(await _start(machine, arguments, layers[index] if layers else None, cleanup))
                while not (printed := JOIN_COMMAND.search(members[0].log)):
                    await _pause(members)
                arguments = [*joining, f"--join={printed[1]}@{members[0].address}"]
            while not all(member.is_serving for member in members):
                await _pause(members)
        async with in_background(_rebalance_when_advised(members[0])):
            yield members
    finally:
        await asyncio.gather(*(member.kill() for member in members))
        await cleanup.aclose()
        for index, member in enumerate(members):
            print(f"--- machine {index}\n{member.log}", file=sys.stderr)


async def _rebalance_when_advised(founder: Member) -> None:
    """Act as an owner who wants the best split. Otherwise the layers would depend on which machine has started faster."""
    followed = 0
    while True:
        if (advised := founder.log.count("waits for `dsd rebalance`")) > followed:
            followed = advised
            print((await founder.dsd("rebalance")).stdout, file=sys.stderr)
        await asyncio.sleep(POLL_SECONDS)


async def _start(machine: Machine, arguments: Sequence[str], layers: str | None, cleanup: AsyncExitStack) -> Member:
    with socket.create_server(("127.0.0.1", 0)) as node, socket.create_server(("127.0.0.1", 0)) as gateway:
        address, port = f"127.0.0.1:{node.getsockname()[1]}", gateway.getsockname()[1]
    places = f"--data-dir={machine.folder / 'home'}", f"--listen={address}", f"--port={port}"
    environment = {**os.environ, **machine.environment, **({"DSD_LAYERS": layers} if layers else {})}
    with (machine.folder / "output").open("w") as output:
        command = sys.executable, "-m", "dsd_launcher", "up", *arguments, *places, "--no-browser", "--verbose"
        running = spawn_async(*command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment)
        process = await cleanup.enter_async_context(running)
    return Member(machine, process, address, f"http://127.0.0.1:{port}")


async def _pause(members: Sequence[Member]) -> None:
    if any(member.process.returncode is not None for member in members):
        raise DsdError("a `dsd up` has ended; see its log")
    await asyncio.sleep(POLL_SECONDS)


@dataclass(frozen=True, slots=True)
class Turn:
    prompt_tokens: int
    cached_tokens: int
    completion_tokens: int
    text: str
    """The reasoning and the answer."""
    stats: dict[str, Any]
    """The response's `dsd` object."""


@dataclass(slots=True)
class Conversation:
    """A chat with the gateway at `url`. Conversations of different names have different texts."""

    url: str
    name: str = "agent"
    messages: list[dict[str, Any]] = field(default_factory=list)

    async def turn(self, new_tokens: int, max_tokens: int = 16, **fields: Any) -> Turn:
        """Add a message of `new_tokens`, and its answer. A refusal raises DsdError, and leaves the history as it was."""
        messages = [*self.messages, {"role": "user", "content": words(new_tokens, f"{self.name} {len(self.messages)}")}]
        # A reserve for the answer would split so few tokens into further passes.
        body = {"messages": messages, "max_tokens": max_tokens, "reasoning_budget_tokens": -1, **fields}
        async with httpx.AsyncClient(base_url=self.url, timeout=REQUEST_SECONDS, trust_env=False) as http:
            response = await http.post("/v1/chat/completions", json=body)
        if response.is_error:
            raise DsdError(f"{response.status_code}: {response.json()['error']['message']}")
        answer, usage = response.json()["choices"][0]["message"], response.json()["usage"]
        self.messages = [*messages, {"role": "assistant", "content": answer["content"] or ""}]
        text = (answer.get("reasoning_content") or "") + (answer["content"] or "")
        cached = usage["prompt_tokens_details"]["cached_tokens"]
        return Turn(usage["prompt_tokens"], cached, usage["completion_tokens"], text, response.json()["dsd"])
