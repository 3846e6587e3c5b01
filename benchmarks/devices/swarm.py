"""DSD on emulated machines: one node on each, and the clients of its users."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Unpack

from benchmarks.devices import user_process
from benchmarks.devices.machines import Machines, Program
from benchmarks.devices.requests import Request, require_emulation
from dsd_client.cli.emulation.local_swarm import spans
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_core.errors import DsdError, TimedOut
from dsd_engine.loader.find import find_model

PORT = 4100
START_SECONDS = 180.0


class User:
    """A client in a process of its own, which makes one request at a time."""

    def __init__(self, program: Program, machines: Machines) -> None:
        self._program = program
        self._machines = machines
        self._numbers = count()

    async def ask(
        self, prompt: str | Sequence[int], tokens: int, *, temperature: float = 0.0, **options: Unpack[ConversationOptions]
    ) -> Request:
        """Return a finished request. Cancelling the call cancels the request. Raises DsdError.

        Each request has a caller of its own by default, so that it gains nothing from the caches of an earlier one.
        """
        number = next(self._numbers)
        asked = {"number": number, "prompt": prompt, "max_new_tokens": tokens, "caller": str(number), **options}
        self._program.write_line(json.dumps(asked | {"temperature": temperature}))
        try:
            while (reply := json.loads(await self._program.read_line()))["number"] != number:
                continue  # A cancelled request had just finished.
        except asyncio.CancelledError:
            self._program.write_line("")
            raise
        if "error" in reply:
            raise DsdError(reply["error"])
        pieces = self._machines.log.since(reply["started"])
        require_emulation(pieces)
        return Request.of(reply, pieces)


@dataclass(frozen=True, slots=True)
class Swarm:
    """Running nodes, and what a client's `--join` needs to find them."""

    machines: Machines
    model: str
    join: str

    @asynccontextmanager
    async def user(self, drafter: str | Path, *, at: int = 0) -> AsyncIterator[User]:
        """Start a client on the machine with the index `at`. Its drafter shares that machine's GPU with the node."""
        setup = json.dumps([[self.join], self.model, str(drafter)])
        async with self.machines.all[at].run("client", sys.executable, user_process.__file__, setup) as program:
            await _ready(program)
            yield User(program, self.machines)


@asynccontextmanager
async def swarm(machines: Machines, model: str, *, all_options: Sequence[str] = ()) -> AsyncIterator[Swarm]:
    """Start nodes with equal spans, in the machines' order. They are told only their layers, and how to find each other.

    On a LAN the swarm is private, as that of `dsd up` is.
    """
    join, is_private = f"{machines.all[0].host.ip}:{PORT}", machines.internet.is_lan
    options = [["--layers", layers] for layers in spans(find_model(model).shape.num_layers, len(machines.all))]
    options[0] += "--listen", f"0.0.0.0:{PORT}", *(["--private"] if is_private else [])
    async with AsyncExitStack() as stack:
        nodes: list[Program] = []
        for machine, own in zip(machines.all, options, strict=True):
            command = sys.executable, "-m", "dsd_node", "start", "--model", model, "--data-dir", str(machine.folder / "node")
            own += ("--join", join) if nodes else ()
            nodes.append(await stack.enter_async_context(machine.run("node", *command, "--json", *own, *all_options)))
            if len(nodes) == 1:
                ready = await _ready(nodes[0])
                join = json.loads(ready)["join"] if is_private else join
        for node in nodes[1:]:
            await _ready(node)
        yield Swarm(machines, model, join)


async def _ready(program: Program) -> bytes:
    try:
        async with asyncio.timeout(START_SECONDS):
            return await program.read_line()
    except TimeoutError:
        raise TimedOut(f"a {program.log.stem} was not ready after {START_SECONDS:.0f} s; this host may be overloaded") from None
