"""Emulated machines, each with one GPU and one uplink, and the processes that run on them."""

import asyncio
import os
import shutil
import socket
import subprocess
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.devices import as_gpu
from dsd_core.cli.child_process import SUPERVISED_VARIABLE, stop_child
from dsd_core.errors import DsdError, UsageError
from testbed.emulation.device_time import Gpus, PassLog, local_gpu_variable
from testbed.emulation.internet import Host, Internet, Uplink, unavailable
from testbed.processes import require_running

THIS_CHECKOUT = Path(__file__).resolve().parents[2]
STOP_SECONDS = 5.0
LINE_BYTES = 16 << 20
ISOLATED = {"HF_HUB_OFFLINE": "1", "DSD_NO_PORT_MAPPING": "1"}
"""The machines reach no hub, and their routers offer no UPnP."""


@dataclass(frozen=True, slots=True)
class Program:
    """A running process, whose stdin and stdout are pipes. Its stderr goes to `log`."""

    process: Process
    log: Path

    async def read_line(self) -> bytes:
        """Return the next line of its output. Raises DsdError if it has ended."""
        assert self.process.stdout is not None
        if line := await self.process.stdout.readline():
            return line
        with suppress(TimeoutError):
            await asyncio.wait_for(self.process.wait(), STOP_SECONDS)
        self.require_running()
        raise DsdError(f"the {self.log.stem} has closed its output")

    def require_running(self) -> None:
        """Raise DsdError, with the exit status, if it has ended."""
        require_running(f"the {self.log.stem}", self.process, self.log)

    def write_line(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line.encode() + b"\n")


@dataclass(frozen=True, slots=True)
class Machine:
    """A host whose processes share one GPU. `folder` holds their data and logs."""

    host: Host
    folder: Path
    environment: Mapping[str, str]

    @property
    def launcher(self) -> list[str]:
        """The command that runs the rest of a command line on this machine."""
        return self.host.command("env", *(f"{name}={value}" for name, value in self.environment.items()))

    def with_local_gpu(self) -> list[str]:
        """Return the words before a program of llama.cpp that give it this machine's GPU as a device, without RPC."""
        return ["env", local_gpu_variable(self.folder)]

    def new_socket(self) -> socket.socket:
        with self.host.entered():
            return socket.socket()

    @asynccontextmanager
    async def run(self, name: str, *command: str) -> AsyncIterator[Program]:
        """Run a command during the block. It must end with its stdin, so that it never outlives a benchmark that is killed."""
        log = self.folder / f"{name}.log"
        with log.open("ab") as errors:
            process = await asyncio.create_subprocess_exec(
                *self.launcher, *command,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors,
                env=os.environ | {SUPERVISED_VARIABLE: "1"}, process_group=0, limit=LINE_BYTES,
            )  # fmt: skip
        try:
            yield Program(process, log)
        finally:
            await stop_child(process, STOP_SECONDS)


@dataclass(frozen=True, slots=True)
class Machines:
    """The machines of one run. The user sits at the first."""

    all: Sequence[Machine]
    internet: Internet
    log: PassLog

    @contextmanager
    def free_prefill(self) -> Iterator[None]:
        """Let passes of 16 rows or more take no time on the GPUs during the block."""
        switch = Path(self.all[0].environment["FREE_PREFILL"])
        switch.touch()
        try:
            yield
        finally:
            switch.unlink()


@contextmanager
def emulated_machines(gpus: Gpus, count: int, uplink: Uplink) -> Iterator[Machines]:
    """Create machines that run this checkout's code. Raises UsageError."""
    if problem := unavailable():
        raise UsageError(f"{problem}; BENCHMARKS.md lists what the test bed needs")
    with TemporaryDirectory(prefix="dsd-devices-") as temporary, Internet(uplink, is_lan=uplink.is_lan) as internet:
        environment, log = gpus.install(Path(temporary))
        startup = Path(temporary, "startup")
        startup.mkdir()
        shutil.copy(as_gpu.__file__, startup / "sitecustomize.py")
        environment |= ISOLATED | {"PYTHONPATH": f"{THIS_CHECKOUT}{os.pathsep}{startup}", "PYTHONSAFEPATH": "1"}
        machines = []
        for index in range(count):
            folder = Path(temporary, f"machine-{index + 1}")
            folder.mkdir()
            host = internet.host()
            machines.append(Machine(host, folder, environment | {"DEVICE": str(folder / "gpu")}))
        yield Machines(machines, internet, log)
