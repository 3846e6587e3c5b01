"""Keeps the nodes and the gateway running: restarts a child that exits, and follows the owner's wishes."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import deepcopy
from functools import partial

from dsd_core import errors
from dsd_core.cli.stop_signals import stop_signal
from dsd_core.errors import ProcessFailed, StorageFull, UsageError
from dsd_core.local_state.home_files import LauncherState, Phase
from dsd_core.system.tasks import first_of, in_background
from dsd_launcher.child import ChildProgram, Exit, Message, run_child
from dsd_launcher.home import Home, Wish
from dsd_launcher.programs import GATEWAY, NODE
from dsd_launcher.progress import Progress
from dsd_launcher.second_model import SECOND, Reserve
from dsd_node import control
from dsd_node.pause_request import requested_pause

POLL_SECONDS = 0.2
"""The interval at which the owner's wishes are read, and the state is published."""
FIRST_RESTART_SECONDS, MAX_RESTART_SECONDS = 1.0, 60.0
"""The pause before a restart doubles between these. A child that ran for the longer one starts again from the shorter."""
STOP_HAND_OVER_SECONDS = 8.0
"""How long a stopping node serves on while its peers load its layers. A service manager waits 50 s for it and the drain."""
ANSWER_SECONDS = 3.0
"""A node that has not taken the request to hand over by then is stopped by a signal."""
MAX_FAILED_STARTS = 4
"""A child that has never worked is given up after this many runs."""
PERMANENT_ERRORS = (
    *(errors.UsageError, errors.ModelNotFound, errors.UnsupportedModel, errors.InvalidSpan, errors.VocabularyMismatch),
    *(errors.AddressInUse, errors.InvalidWeights, errors.UnsoundLibrary, errors.StorageFull),
)
"""Errors of a first start that only the user can fix."""


class Supervisor:
    """Runs the children until it is told to stop."""

    def __init__(
        self, home: Home, program_of: Callable[[str], ChildProgram], progress: Progress, *, has_node: bool = True
    ) -> None:
        """`program_of` returns the command for a child's next start, by its name. Without `has_node`, only the gateway runs."""
        self._has_node = has_node
        self._home = home
        self._program_of = program_of
        self._progress = progress
        self._stop = asyncio.Event()
        self._stop_node = asyncio.Event()
        """The event is set while the node is told to restart, and at the end."""
        self._published: LauncherState | None = None

    async def run(self) -> None:
        """Run until Ctrl-C, SIGTERM or `dsd down`, and then drain. Raises ProcessFailed if a child has never worked."""
        self._stop = stop_signal()
        self._read_wishes()
        async with asyncio.TaskGroup() as tasks:
            polling = tasks.create_task(self._poll())
            gateway = tasks.create_task(self._keep_running(GATEWAY, self._stop, self._progress.on_gateway_event))
            if self._has_node:
                tasks.create_task(self._run_second_node())
                async with in_background(self._progress.speed_advice.run(self._home.directory)):
                    await self._run_node()
            else:
                self._progress.enter(Phase.USING, "this invitation is only for using the swarm, so this machine serves nothing")
            await gateway
            polling.cancel()

    async def _run_node(self) -> None:
        while not self._stop.is_set():
            self._stop_node.clear()
            await self._keep_running(NODE, self._stop_node, self._progress.on_node_event)

    async def _run_second_node(self) -> None:
        """Run the second node whenever the first has left memory for it. No failure of it ends the launcher."""
        second = self._progress.second

        async def end(ending: asyncio.Event, reserve: Reserve) -> None:
            while second.reserve is reserve and not self._stop.is_set():
                await _wait(self._stop, POLL_SECONDS)
            ending.set()

        while not self._stop.is_set():
            if second.reserve is None:
                await _wait(self._stop, POLL_SECONDS)
                continue
            async with in_background(end(ending := asyncio.Event(), second.reserve)):
                await self._keep_running(SECOND, ending, second.on_event)

    async def _keep_running(self, name: str, stop: asyncio.Event, on_event: Callable[[Message], None]) -> None:
        """Run a program, and restart it with backoff until `stop` is set."""
        pause, runs = FIRST_RESTART_SECONDS, 0
        while not stop.is_set():
            program, began_at, runs = self._program_of(name), time.monotonic(), runs + 1
            run = partial(run_child, program, on_event=on_event, on_log=self._progress.log_of(name))
            ended = await (self._run_with_hand_over(run) if name == NODE else run(stop))
            if stop.is_set():
                return
            if not self._has_node and ended.code == errors.Refused.exit_code:  # The invitation is revoked or forged.
                self._progress.is_expelled = True
                raise ProcessFailed(ended.cause, ended.code)
            if name != SECOND and name not in self._progress.has_worked:
                self._require_hope(program, ended, runs)
            if time.monotonic() - began_at > MAX_RESTART_SECONDS:
                pause = FIRST_RESTART_SECONDS
            self._progress.on_crash(program.name, ended.cause, pause)
            await _wait(stop, pause)
            pause = min(2 * pause, MAX_RESTART_SECONDS)

    async def _run_with_hand_over(self, run: Callable[[asyncio.Event], Awaitable[Exit]]) -> Exit:
        signal = asyncio.Event()

        async def end() -> None:
            await self._stop_node.wait()
            if self._progress.is_serving:
                with suppress(StorageFull, UsageError):  # Without the request, the signal stops it.
                    await self._hand_over()
            signal.set()

        with suppress(OSError):  # The last node's request is not meant for this one.
            (self._home.node_dir / control.REQUEST_FILE).unlink()
        async with in_background(end()):
            return await run(signal)

    async def _hand_over(self) -> None:
        """Ask the node to leave once the others have its layers, and return when it has had its time for that."""
        clock, directory = asyncio.get_running_loop().time, self._home.node_dir
        asked_at = clock()
        await asyncio.to_thread(control.ask, directory, control.Leave(control.PAUSE_HAND_OVER_SECONDS))
        while clock() < asked_at + STOP_HAND_OVER_SECONDS:
            await asyncio.sleep(POLL_SECONDS)
            report = await asyncio.to_thread(control.read_report, directory)
            if report is None or report.step == control.Step.WAITING:
                if clock() > asked_at + ANSWER_SECONDS:
                    return
            elif not self._stop.is_set():  # It only restarts.
                return

    def _require_hope(self, program: ChildProgram, ended: Exit, runs: int) -> None:
        """Raise ProcessFailed unless another try of a program that has never worked may help."""
        if ended.code in (error.exit_code for error in PERMANENT_ERRORS):
            raise ProcessFailed(ended.cause, ended.code)
        if runs >= MAX_FAILED_STARTS:
            raise ProcessFailed(f"the {program.name} does not start: {ended.cause}; `dsd logs` has more", ended.code)

    async def _poll(self) -> None:
        is_stopping = False
        while True:
            self._read_wishes()
            if self._stop.is_set() and not is_stopping:
                is_stopping = True
                self._progress.on_stop()
            self._progress.tick()
            await self._publish()
            await (asyncio.sleep(POLL_SECONDS) if is_stopping else _wait(self._stop, POLL_SECONDS))

    def _read_wishes(self) -> None:
        if self._home.has_wish(Wish.STOP):
            self._stop.set()
        if self._stop.is_set():
            self._stop_node.set()
        elif self._home.has_wish(Wish.RESTART):
            self._home.set_wish(Wish.RESTART, False)
            self._stop_node.set()
        else:
            self._progress.follow_pause(requested_pause(self._home.directory))

    async def _publish(self) -> None:
        if self._progress.state != self._published:
            state = deepcopy(self._progress.state)
            with suppress(StorageFull, UsageError):  # The disk is full, or a reader on Windows has the file open.
                await asyncio.to_thread(self._home.publish, state)
                self._published = state


async def _wait(event: asyncio.Event, seconds: float) -> None:
    await first_of(event.wait(), asyncio.sleep(seconds))
