"""Real nodes and clients in one process, on a virtual clock.

@simulated
async def test_a_node_answers(world):
    world.add("desk").start(SMALL)
    await world.until_served()
    async with world.client() as client:
        result = await client.generate(list(b"abc"), max_new_tokens=8)
    assert list(result.token_ids) == SMALL.answer(b"abc", 8)
"""

import asyncio
import gc
import logging
import math
import tempfile
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import Context
from functools import partial, wraps
from inspect import Parameter, Signature
from itertools import pairwise
from pathlib import Path
from typing import Any

from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_core.membership.record import PeerRecord
from dsd_core.network.joining.seed_records import seed_records
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_node.switching.requests import submit
from testbed.simulation.fixtures import Fixtures
from testbed.simulation.loop import PROCESS, Process, VirtualLoop
from testbed.simulation.machine import Computer, Machine
from testbed.simulation.model import FakeModel
from testbed.simulation.network import Network
from testbed.simulation.patches import Patches, virtualised
from testbed.simulation.rows import RowLedger

POLL_SECONDS = 0.25
GOSSIP_SECONDS = 3.0
"""The time in which a record reaches all nodes of a small swarm."""
MAX_TEST_CALLBACKS = 1_000_000
"""Ends a test that waits for ever while its nodes keep the loop busy. It is about an hour of three nodes."""


class Violation(AssertionError):
    """The swarm has broken an invariant."""


class World:
    """The machines of one swarm, their network and their hub. A test's own code runs on `laptop`, in the home at place 0."""

    def __init__(self, seed: int, directory: Path) -> None:
        self.seed, self.directory = seed, directory
        self.network = Network(seed)
        self.models: dict[str, FakeModel] = {}
        self.machines: dict[str, Machine] = {}
        self.founder: Machine | None = None
        self.laptop = self.network.machines["10.0.0.1"] = Machine(self, "user", "10.0.0.1", Computer())
        self.violation: Violation | None = None
        self.max_callbacks = math.inf
        self.links_workers = False
        """Whether the spans that are loaded from now on can take late inputs."""
        self.late_passes = 0
        self.patches: Patches
        self._homes = {0j: 0}
        self._rows: dict[str, RowLedger] = {}
        self._processes: list[Process] = []
        self._observer: Secure | None = None
        self._scenario: asyncio.Task

    def add(self, name: str, computer: Computer | None = None) -> Machine:
        computer = computer or Computer()
        host = f"10.0.{self._homes.setdefault(computer.place, len(self._homes))}.{len(self.machines) + 2}"
        self.machines[name] = self.network.machines[host] = Machine(self, name, host, computer)
        return self.machines[name]

    @asynccontextmanager
    async def client(self, on: Machine | None = None, **options: Any) -> AsyncIterator[SwarmClient]:
        """Open a client, by default without a drafter. With `on`, the whole block runs on that machine."""
        before = PROCESS.set(self.new_process(on) if on else PROCESS.get())
        try:
            async with SwarmClient(ClientConfig(**{"join": [await self.join_token()], "drafter": "none"} | options)) as client:
                yield client
        finally:
            PROCESS.reset(before)

    def switch(self, model: FakeModel) -> None:
        """Ask the founder for another model, as `dsd use` does."""
        self.models[model.name] = model
        submit(self.founder.data_dir, model.name)

    def skip(self, seconds: float) -> None:
        """Let time pass at no cost: every timer that falls into it fires once, at its end."""
        asyncio.get_running_loop().now += seconds

    # -- observations --------------------------------------------------------------------------------------------------

    def machines_at(self, route: Iterable[str]) -> list[Machine]:
        """Return the machines of a `Chunk.route`, without those that have changed their address since."""
        return [machine for address in route if (machine := self.network.machines.get(address.rpartition(":")[0]))]

    def rows_of(self, model: FakeModel) -> RowLedger:
        return self._rows.setdefault(model.name, RowLedger(model.num_layers))

    async def join_token(self) -> str:
        await self.until(lambda: any("join" in event for event in self.founder.events), what="the founder does not listen")
        return next(event["join"] for event in reversed(self.founder.events) if "join" in event)

    async def channel_to(self, machine: Machine) -> Any:
        self._observer = self._observer or Secure.from_data_dir(None, Seeds.parse([await self.join_token()]).secret)
        return self._observer.channel(machine.address, machine.peer_id)

    async def records(self, at: Machine | None = None) -> list[PeerRecord]:
        """Return the peer records that a node lists, by default the first that runs."""
        at = at or next(machine for machine in self.machines.values() if machine.is_reachable)
        async with await self.channel_to(at) as channel:
            return await seed_records(channel, at.address, Seeds.parse([await self.join_token()]).swarm or b"")

    def pipelines(self, model: FakeModel | None = None, among: Iterable[Machine] | None = None) -> list[dict[str, range]]:
        """Return the layers of each machine in every complete pipeline whose links work, whatever the nodes believe."""
        served = {each.name: each.served for each in (self.machines.values() if among is None else among) if each.served}
        complete, unfinished = [], [({}, each, 0) for each in ([model] if model else self.models.values())]
        while unfinished:
            stages, wanted, layer = unfinished.pop()
            if layer == wanted.num_layers:
                complete.append(stages)
            following = {name: load.layers for name, load in served.items() if (load.model, load.layers[0]) == (wanted, layer)}
            unfinished += [(stages | {name: layers}, wanted, layers.stop) for name, layers in following.items()]
        routes = [(stages, [self.machines[name] for name in stages]) for stages in complete]
        return [stages for stages, route in routes if all(self.network.reaches(*hop) for hop in pairwise(route))]

    async def until(self, holds: Callable[[], object], seconds: float = 300.0, what: str = "the condition is false") -> None:
        deadline = time.monotonic() + seconds
        while not holds():
            if time.monotonic() > deadline:
                raise Violation(f"after {seconds:.0f} s {what}: {self.summary()}")
            await asyncio.sleep(POLL_SECONDS)

    async def until_served(self, model: FakeModel | None = None, seconds: float = 600.0) -> None:
        await self.until(partial(self.pipelines, model), seconds, "there is no pipeline")
        await asyncio.sleep(GOSSIP_SECONDS)

    async def until_calm(self, seconds: float = 60.0, within: float = 1200.0) -> None:
        """Wait until no machine has fetched or loaded a layer for `seconds`."""
        since: dict[int, float] = {}

        def is_calm() -> bool:
            changes = sum(len(machine.loads) + machine.fetched_layers for machine in self.machines.values())
            return time.monotonic() - since.setdefault(changes, time.monotonic()) >= seconds

        await self.until(is_calm, within + seconds, "layers still move")

    def summary(self) -> str:
        def describe(machine: Machine) -> str:
            last = "".join(f" {load.model.name} {load.layers.start}:{load.layers.stop}" for load in machine.loads[-1:])
            fault = "silent" if machine.process and not machine.is_reachable else machine.is_hung and "hung"
            return f"{machine}{last} ({machine.error or fault or machine.state})"

        broken = (f"no link between {one} and {other}" for one, other in self.network.broken_links)
        return ", ".join([*map(describe, self.machines.values()), *broken])

    # -- violations ----------------------------------------------------------------------------------------------------

    def require(self, holds: object, otherwise: str) -> None:
        if not holds:
            self.report(otherwise)

    def report(self, message: str, cause: BaseException | None = None) -> None:
        """End the simulation with a violation, from any task. What a killed process does while it unwinds does not count."""
        process = PROCESS.get(None)
        if self.violation is None and not (process and process.is_dead):
            details = ["\n", *traceback.format_exception(cause)] if cause else []
            self.violation = Violation("".join([f"at {time.monotonic():.3f} s {message}: {self.summary()}", *details]))
            self._scenario.cancel()

    # -- processes -----------------------------------------------------------------------------------------------------

    def new_process(self, machine: Machine) -> Process:
        self._processes.append(Process(machine))
        return self._processes[-1]

    def end_process(self, process: Process) -> None:
        """Kill a process. Its tasks unwind to close their files, but they can send nothing, and its threads do nothing."""
        loop = asyncio.get_running_loop()
        process.is_dead, process.is_hung = True, False
        loop.thaw(process)
        self.network.close_all(process)
        for task in process.tasks:
            task.cancel()
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        if process.tasks:
            loop.call_later(0.001, self.end_process, process, context=Context())

    async def run(self, scenario: Callable[["World"], Awaitable[Any]]) -> Any:
        self._scenario = self.new_process(self.laptop).spawn(scenario(self))
        loop = asyncio.get_running_loop()
        while not (self._scenario.done() or self.violation):  # After a violation, its cleanup may wait for ever too.
            self.require(loop.callbacks < self.max_callbacks, "the test does not end within world.max_callbacks")
            await asyncio.wait([self._scenario], timeout=1.0)
        gc.collect()  # A task reports an exception that nobody has read only when it is collected.
        violation = self.violation
        for process in self._processes:
            self.end_process(process)
        await self.until(lambda: not any(each.tasks for each in self._processes), 10.0, "a task ignores its cancellation")
        try:
            return self._scenario.result()
        finally:
            if violation:
                raise violation  # Its context shows where the scenario was waiting.


class _Tracebacks(logging.Handler):
    """Takes each logged traceback for a violation, such as that of an RPC handler or of a task without an owner."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.ERROR)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info or "the backend failed" in record.msg:
            self._world.report(record.getMessage(), record.exc_info and record.exc_info[1])


def simulate(scenario: Callable[[World], Awaitable[Any]], seed: int = 0) -> Any:
    """Run `scenario` in a new world, and return its result. Raises Violation."""
    with tempfile.TemporaryDirectory(prefix="dsd-simulation-") as directory:
        world, loop = World(seed, Path(directory)), VirtualLoop(seed)
        with virtualised(world, loop) as world.patches:
            logging.root.addHandler(tracebacks := _Tracebacks(world))
            try:
                return loop.run_until_complete(world.run(scenario))
            finally:
                logging.root.removeHandler(tracebacks)
                loop.close()


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an async test and its async fixtures on the virtual clock. It may take `world`, and a `seed` as a parameter."""
    fixtures = Fixtures(test)

    async def scenario(given: dict[str, Any], world: World) -> None:
        world.max_callbacks = MAX_TEST_CALLBACKS
        async with AsyncExitStack() as teardown:
            await fixtures.call(test, given | {"world": world}, teardown)

    @wraps(test)
    def run(**given: Any) -> None:
        simulate(partial(scenario, given), given.get("seed", 0))

    del run.__wrapped__  # or pytest would take it for a coroutine function
    run.__signature__ = Signature([Parameter(name, Parameter.KEYWORD_ONLY) for name in fixtures.from_pytest(test)])
    run.body = test
    return run


def in_real_time(test: Callable[..., Any]) -> Callable[..., Any]:
    """Undo `simulated`, to repeat a test on llama.cpp, whose worker processes do not follow the virtual clock."""
    body = getattr(test, "body", test)
    body.pytestmark = getattr(test, "pytestmark", [])
    return body
