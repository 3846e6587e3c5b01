"""A simulated machine: its hardware, its disk, and the real node that runs on it."""

import asyncio
import math
import shutil
import signal
import time
from dataclasses import dataclass, replace
from itertools import pairwise
from random import Random
from typing import Any, NamedTuple

from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.membership.record import PAUSE_REASONS
from dsd_core.network.identity import Identity
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.v1 import stage_pb2
from dsd_core.wire.versions import describe_request
from dsd_launcher.backup_file import Backup
from dsd_node.commands.start import serve
from dsd_node.control import AT_ONCE_FILE, PAUSE_FILE, REQUEST_FILE
from dsd_node.node_config import NodeConfig
from dsd_node.relay.limits import RelayConfig
from testbed.simulation.loop import Process
from testbed.simulation.model import GIB, FakeModel
from testbed.simulation.span import FakeSpan

PORT = 4100


@dataclass(frozen=True)
class Computer:
    """The truth about a machine, which its node has to measure."""

    memory: int = 4 * GIB
    layer_seconds: float = 0.004
    """The time of one row in one layer."""
    row_share: float = 0.05
    """The time of each further row of a pass, as a share of the first's."""
    speed_test_error: float = 1.0
    """The factor by which blank layers miss the time of the real ones."""
    noise: float = 1.0
    """Each synthetic pass is faster or slower by up to this factor. Requests take the true time."""
    gpu: str = ""
    place: complex = 0j
    """Where its home is. The distance between two is their one-way delay in seconds; machines at one place share a LAN."""
    link_seconds: float = 0.0005
    """The round-trip time to the home's router."""
    uplink_bytes_per_second: float = 20e6 / 8
    download_bytes_per_second: float = 1e9
    load_seconds: float = 2.0
    disk_bytes_per_second: float = math.inf
    """The speed at which cached prefixes are written and read."""

    def round_trip(self, other: "Computer") -> float:
        return self.link_seconds + other.link_seconds + 2 * abs(self.place - other.place)


class Load(NamedTuple):
    at: float
    model: FakeModel
    layers: range


class Machine:
    """Runs `dsd-node start --json --wait`, as `dsd up` does. What it records outlasts a restart."""

    def __init__(self, world: Any, name: str, host: str, computer: Computer) -> None:
        self.world, self.name, self.host, self.computer = world, name, host, computer
        self.address = Address(host, PORT)
        self.data_dir = world.directory / name / "node"
        self.secret_file = world.directory / f"{name}.secret"
        self.secret_file.write_text(name)
        self.slowdown = 1.0
        """The factor by which other programs slow it down at present."""
        self.is_on_battery = False
        self.config: NodeConfig | None = None
        self.process: Process | None = None
        self.error: DsdError | None = None
        """The error with which its node has exited."""
        self.span: FakeSpan | None = None
        self.events: list[dict[str, Any]] = []
        self.state = "off"
        """The state is one of "off", "loading", "ready", "unloaded" and "paused", by the node's latest event."""
        self.is_pausing = False
        """Whether its node has begun to pause, and not yet resumed. It drains and unloads even if the pause is already over."""
        self.loads: list[Load] = []
        self.stored: set[tuple[str, int]] = set()
        """The model's name and the number of each layer on its disk."""
        self.prompted_at: dict[int, float] = {}
        """When it last computed a text that begins with each token."""
        self.computed_rows = 0
        self._random = Random(f"{name} {world.seed}")

    def __repr__(self) -> str:
        return self.name

    # -- what its owner does -------------------------------------------------------------------------------------------

    def start(self, model: FakeModel | None = None, **settings: Any) -> None:
        """Start its node with these fields of `NodeConfig`. The first one founds the swarm, and a restart keeps the fields."""
        assert self.process is None, f"{self} is running"
        if self.config is None:
            self.world.founder = self.world.founder or self
            self.config = NodeConfig(
                None, None, self.address, json=True, wait=True, lan=False, name=self.name, data_dir=self.data_dir,
                private=self.world.founder is self, relay=RelayConfig(nodes=0), pause_dir=self.data_dir.parent,
            )  # fmt: skip
        if model:
            self.world.models[model.name] = model
        self.config = replace(self.config, model=model and model.name, **settings)
        (self.data_dir / REQUEST_FILE).unlink(missing_ok=True)  # `dsd up` drops what the last node has not read.
        self.process, self.error, self.state = self.world.new_process(self), None, "loading"
        self._node = self.process.spawn(self._run(self.process))

    async def stop(self) -> None:
        """Send SIGTERM, and wait until the node has exited."""
        self.process.signal_handlers.get(signal.SIGTERM, self._node.cancel)()
        await asyncio.wait([self._node])
        self.kill()

    def pause(self, *, at_once: bool = False) -> None:
        """Do what `dsd pause` does. It holds across restarts."""
        self.data_dir.parent.mkdir(0o700, exist_ok=True)
        for marker in (PAUSE_FILE, AT_ONCE_FILE)[: 1 + at_once]:
            (self.data_dir.parent / marker).touch()

    def resume(self) -> None:
        for marker in (PAUSE_FILE, AT_ONCE_FILE):
            (self.data_dir.parent / marker).unlink(missing_ok=True)

    def kill(self) -> None:
        if self.process is not None:
            self.world.end_process(self.process)
            self.process, self.span, self.state, self.is_pausing = None, None, "off", False

    def restore(self, backup: bytes) -> None:
        """Lose the disk, and restore a founder's backup on a new one. The node stays off."""
        self.kill()
        shutil.rmtree(self.data_dir, ignore_errors=True)
        self.stored.clear()
        Backup.decode(backup, self.data_dir).write_node(self.data_dir)

    def change_address(self) -> None:
        """Switch it off, and give it another address of its home's network. Nothing answers at the old one."""
        self.kill()
        machines, subnet = self.world.network.machines, self.host.rpartition(".")[0]
        host = self._random.choice([host for last in range(100, 255) if (host := f"{subnet}.{last}") not in machines])
        machines[host] = machines.pop(self.host)
        self.host, self.address = host, Address(host, PORT)
        self.config = replace(self.config, listen=self.address)

    def freeze(self) -> None:
        self.process.is_frozen = True
        self.world.network.review()

    def thaw(self) -> None:
        asyncio.get_running_loop().thaw(self.process)
        self.world.network.review()

    def hang(self) -> None:
        """Let its node answer calls, but compute nothing, as after a fault of a GPU's driver."""
        self.process.is_hung = True

    def recover(self) -> None:
        self.process.is_hung = False

    async def _run(self, process: Process) -> None:
        await asyncio.sleep(0.1)  # A killed node unwinds meanwhile, which releases its file locks.
        if self.world.founder is not self and not self.config.join:
            self.config = replace(self.config, join=[await self.world.join_token()])
        try:
            await serve(self.config, keeps_totals=False)  # Their saves would write to the real disk all the time.
        except DsdError as error:
            self.error = None if process.is_dead else error
        except Exception as error:
            self.world.report(f"the node of {self} has crashed", error)
        finally:
            if self.process is process:
                self.kill()

    # -- what can be observed ------------------------------------------------------------------------------------------

    @property
    def layers(self) -> range | None:
        return self.span.layers if self.span else None

    @property
    def served(self) -> Load | None:
        """The layers for which clients can use it now, even if they are unloaded while idle."""
        has_layers = self.state == "unloaded" or (self.state == "ready" and self.span is not None)
        return self.loads[-1] if has_layers and self.is_reachable and not self.is_hung else None

    @property
    def is_reachable(self) -> bool:
        return self.process is not None and not self.process.is_frozen and self not in self.world.network.cut_off

    @property
    def is_hung(self) -> bool:
        return self.process is not None and self.process.is_hung

    @property
    def moves(self) -> int:
        """How often it has loaded other layers of the same model."""
        return sum(old.model == new.model and old.layers != new.layers for old, new in pairwise(self.loads))

    @property
    def fetched_layers(self) -> int:
        return len(self.stored)

    @property
    def peer_id(self) -> str:
        return Identity.load_or_create(self.data_dir).peer_id

    async def describe(self) -> stage_pb2.DescribeResponse:
        """Call Describe as a member that has never had a session. Raises DsdError."""
        request = describe_request()
        async with await self.world.channel_to(self) as channel:
            with errors_of(self.name):
                return await stage_stub(channel).Describe(request, timeout=5.0)

    # -- what its node does to it --------------------------------------------------------------------------------------

    def layer_seconds(self, rows: int, *, is_synthetic: bool) -> float:
        error = self.computer.noise ** self._random.uniform(-1, 1) if is_synthetic else 1.0
        return self.computer.layer_seconds * (1 + self.computer.row_share * (rows - 1)) * self.slowdown * error

    def note_loaded(self, span: FakeSpan) -> None:
        self.world.require(self.span is None, f"{self} has loaded layers beside those that it had")
        self.span, self.state = span, "loading"
        self.loads.append(Load(time.monotonic(), span.model, span.layers))

    def note_event(self, event: dict[str, Any]) -> None:
        self.events.append(event)
        if event["event"] in ("ready", "unloaded"):
            self.state = event["event"]
        elif event["event"] == "pausing":
            self.is_pausing = True
        elif event["event"] == "paused" or event.get("reason") in PAUSE_REASONS:
            self.world.require(self.span is None, f"{self} is paused, but holds its layers")
            self.state = "paused"
        elif event["event"] == "resumed":
            self.state, self.is_pausing = "loading", False
