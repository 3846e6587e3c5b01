"""The emulated machines that agents talk to, and DSD's gateway on them."""

import asyncio
import json
import re
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from benchmarks.devices import as_gpu
from benchmarks.devices.agent_models import DRAFTER_LAYERS, TARGET_LAYERS, AgentModels
from benchmarks.devices.cards import Cards
from benchmarks.devices.coding_agent import HTTP_PORT, MODEL_NAME, request
from benchmarks.devices.machines import Machine, Machines, Program, emulated_machines
from benchmarks.devices.swarm import START_SECONDS, swarm
from dsd_core.errors import DsdError, TimedOut
from testbed.emulation.device_time import Gpus
from testbed.emulation.gpu_profiles import KV_VALUES, Profile
from testbed.emulation.internet import Uplink

SKIPPED_LAYERS = Path(__file__).with_name("skipped_layers.c")
POLL_SECONDS = 0.1
METRICS_PORT = 4190


@dataclass(frozen=True, slots=True)
class Bed:
    """The models and the hardware, of which each program gets a copy."""

    models: AgentModels
    profile: Profile
    count: int
    uplink: Uplink
    cards: Cards | None = None
    """The planned cards. Without them, the GPUs' memory has no limit."""

    @contextmanager
    def machines(self) -> Iterator[Machines]:
        profile = self.profile
        gpus = Gpus(profile, TARGET_LAYERS, DRAFTER_LAYERS, rebuild_share=profile.rebuild_share, attention=profile.attention)
        gpus = replace(gpus, recurrent_layers=self.models.recurrent_layers, kv_values=KV_VALUES if self.cards else 0)
        with emulated_machines(gpus, self.count, self.uplink) as machines:
            library = machines.all[0].folder / "skipped_layers.so"
            subprocess.run(["cc", "-O3", "-shared", "-fPIC", SKIPPED_LAYERS, "-o", library, "-ldl"], check=True)
            changed = []
            for index, machine in enumerate(machines.all):
                if not self.uplink.loss_percent:
                    machine.host.offload_segmentation()
                added = {
                    "LD_PRELOAD": f"{library}:{machine.environment['LD_PRELOAD']}",
                    "HEADS": str(self.models.heads),
                    "HOME": str(machine.folder),
                    "XDG_DATA_HOME": str(machine.folder / "data"),  # The next bed has other keys at the same addresses.
                }
                if self.cards:
                    added[as_gpu.CACHE_VARIABLE] = json.dumps(self.cards.caches[index])
                changed.append(replace(machine, environment={**machine.environment, **added}))
            yield replace(machines, all=changed)


@dataclass(frozen=True, slots=True)
class Server:
    """An HTTP server on the first of its machines."""

    machines: Machines
    program: Program
    has_nodes: bool = False

    @property
    def machine(self) -> Machine:
        return self.machines.all[0]

    def wait_until_serving(self, path: str) -> None:
        """Block until a GET of `path` succeeds. Raises DsdError."""
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            self.program.require_running()
            with suppress(OSError, DsdError), request(self.machine, "GET", path):
                return
            time.sleep(POLL_SECONDS)
        raise TimedOut(f"the {self.program.log.stem} did not serve after {START_SECONDS:.0f} s; this host may be overloaded")

    def sent_rows(self) -> int | None:
        """Return the rows of frames that DSD's stages have computed so far, in all. Their passes' other rows are replays."""
        if not self.has_nodes:
            return None
        rows = 0
        for machine in self.machines.all:
            with request(machine, "GET", "/metrics", port=METRICS_PORT) as response:
                [count] = re.findall(rb"^dsd_node_computed_nodes_total (\S+)", response.read(), re.MULTILINE)
            rows += int(float(count))
        return rows

    def cpu_seconds(self) -> dict[str, float]:
        """Return the CPU time so far of the HTTP server, of the other programs on its machines, and of their children."""
        own, devices = psutil.Process(self.program.process.pid), {each.environment["DEVICE"] for each in self.machines.all}
        stages = [each for each in psutil.Process().children() if each != own and each.environ().get("DEVICE") in devices]
        groups = {
            "server": [own],
            "its workers": own.children(recursive=True),
            "nodes": stages,
            "their workers": [child for stage in stages for child in stage.children(recursive=True)],
        }
        return {name: sum(sum(each.cpu_times()[:2]) for each in group) for name, group in groups.items()}


@asynccontextmanager
async def gateway(
    machines: Machines,
    models: AgentModels,
    flags: Sequence[str] = (),
    *,
    has_drafter: bool = True,
    has_head: bool = False,
    has_late_inputs: bool = True,
) -> AsyncIterator[Server]:
    """Start a node on each machine, and a gateway on the first, which runs the drafter."""
    options = "--metrics", f"127.0.0.1:{METRICS_PORT}", *(() if has_head else ("--draft-head", "off"))
    variables = [] if has_late_inputs else [f"{as_gpu.NO_LATE_INPUTS_VARIABLE}=1"]
    async with swarm(machines, str(models.target), all_options=options) as nodes:
        # A lasting draft cache would learn these models by heart, which real ones do not allow.
        command = [
            sys.executable, "-m", "dsd_client", "serve", "--model", models.target, "--alias", MODEL_NAME, "--join", nodes.join,
            "--port", HTTP_PORT, "--drafter", models.drafter if has_drafter else "recall", "--memory-of-answers", "off", *flags,
        ]  # fmt: skip
        async with machines.all[0].run("gateway", "env", *variables, *map(str, command)) as program:
            server = Server(machines, program, has_nodes=True)
            await asyncio.to_thread(server.wait_until_serving, "/v1/models")
            yield server
