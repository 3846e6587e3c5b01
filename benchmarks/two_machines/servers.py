"""Two machines, each a network namespace with half of the cores, and the HTTP servers that run on them."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from benchmarks.devices.machines import Program
from benchmarks.llama_rpc import REJECTION_SAMPLING
from benchmarks.two_machines.namespaces import two_machines
from benchmarks.two_machines.requests import Server, fetch
from dsd_client.gateway.monitoring.drafts import SOURCES
from dsd_core.errors import DsdError, TimedOut, UsageError
from dsd_engine.llama_cpp.ipc.process import HUGE_PAGES
from testbed.emulation.internet import Internet
from testbed.processes import ENDS_WITH_PARENT, KILL, spawn_async

NODE_PORT, GATEWAY_PORT = 4100, 4180
START_SECONDS = 600.0
"""The founder gives up layers only after it has been idle for a minute."""
POLL_SECONDS, RPC_START_SECONDS = 0.5, 1.0
SWARM_PATH = "/v1/dsd/swarm"
CONTEXT_TOKENS = 2048
CABLE_MBIT = 1000
MIN_DRAFT_PROBABILITY = 0.6
"""llama-server's drafter stops before a less likely token."""
NO_SAVED_PROMPTS = "--cache-ram", 0
"""Without this option, llama-server fetches the previous request's KV cache from the RPC servers before another subject.
Between two homes, that took twice as long as the prefill, and no request here continues an earlier one."""

_ports = count(5000)


@dataclass(frozen=True, slots=True)
class Machine:
    namespace: str
    """The network namespace, or "" for this machine's own network."""
    ip: str
    cores: Sequence[int]
    folder: Path
    """The folder of the machine's data and logs."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """The environment variables of all its programs."""

    @property
    def launcher(self) -> list[str]:
        """The command that runs the rest of a command line in this machine's network, and on its cores."""
        network = ["ip", "netns", "exec", self.namespace] if self.namespace else []
        return [*network, "taskset", "--cpu-list", ",".join(map(str, self.cores)), *ENDS_WITH_PARENT]

    @asynccontextmanager
    async def run(
        self, name: str, *command: object, variables: Mapping[str, str] = {}, stop: int = KILL
    ) -> AsyncIterator[Program]:
        """Run a command on this machine during the block."""
        environment = {**os.environ, "XDG_DATA_HOME": str(self.folder), "HF_HUB_OFFLINE": "1", "DSD_NO_PORT_MAPPING": "1"}
        environment |= {**self.variables, **variables}
        log_file = self.folder / f"{name}.log"
        with log_file.open("ab") as log:
            whole = *self.launcher, *map(str, command)
            starting = spawn_async(*whole, stop=stop, stdout=subprocess.PIPE, stderr=log, env=environment)
            async with starting as running:
                yield Program(running, log_file)


@contextmanager
def machines(folder: Path, internet: Internet | None) -> Iterator[list[Machine]]:
    """Yield two machines on one cable, or on the emulated `internet`. Raises UsageError."""
    cores = sorted(os.sched_getaffinity(0))
    if os.geteuid() or len(cores) < 2 or not shutil.which("ip"):
        raise UsageError("two machines need root, `ip` and two cores")
    with ExitStack() as stack:
        if internet:
            hosts = [(host.namespace, host.ip) for host in (internet.host(), internet.host())]
        else:
            hosts = [(name, f"192.168.1.{number}") for number, name in enumerate(stack.enter_context(two_machines()), 2)]
        half, found = len(cores) // 2, list[Machine]()
        for index, host in enumerate(hosts):
            (own := folder / f"machine-{index + 1}").mkdir(parents=True)
            found.append(Machine(*host, cores[index * half : (index + 1) * half], own))
        yield found


def limit_cable(pair: Sequence[Machine]) -> None:
    """Limit each direction of the cable to CABLE_MBIT. It has no delay. Raises UsageError."""
    for machine in pair:
        limit = f"qdisc add dev lan root tbf rate {CABLE_MBIT}mbit burst 4kb latency 200ms"
        ended = subprocess.run(["tc", "-netns", machine.namespace, *limit.split()], capture_output=True, text=True, check=False)
        if ended.returncode:
            raise UsageError(f"the cable cannot be limited ({ended.stderr.strip()})", "use --link lan")


@asynccontextmanager
async def dsd_up(
    pair: Sequence[Machine], target: Path | str, spans: Sequence[str], drafter: Path | None = None
) -> AsyncIterator[Server]:
    """Run `dsd up` on both machines, and yield the first one's gateway. Without `spans`, the nodes choose their layers.

    The first machine drafts with `drafter`. Left to itself, it would take a larger model than RPC's on a long link.
    """
    command = sys.executable, "-m", "dsd_launcher", "up", "--no-browser"
    founding = *command, target, *(["--drafter", drafter] if drafter else [])
    first, second = ({"DSD_LAYERS": span} if span else {} for span in spans or ("", ""))
    async with AsyncExitStack() as stack:
        founder = await stack.enter_async_context(pair[0].run("up", *founding, variables=first, stop=signal.SIGTERM))
        code = await _printed(founder, r" +dsd up --join ([\w-]+)\S*")
        if not spans:
            await _printed(founder, r"(serving): .*")
        join = f"--join={code}@{pair[0].ip}:{NODE_PORT}"
        joiner = await stack.enter_async_context(pair[1].run("up", *command, join, variables=second, stop=signal.SIGTERM))
        gateway = Server(pair[0].namespace, GATEWAY_PORT)
        copies = 2 if len(set(spans)) == 1 else 1
        await wait_for("split of the model", [founder, joiner], gateway, SWARM_PATH, partial(_is_split, copies=copies))
        if drafter:
            await wait_for("draft model", [founder, joiner], gateway, SWARM_PATH, has_draft_model)
        yield gateway


async def _printed(program: Program, pattern: str) -> str:
    """Read lines until one matches, and return the pattern's group. Raises DsdError if the program ends before."""
    while not (match := re.fullmatch(pattern, (await program.read_line()).decode().rstrip())):
        continue
    return match[1]


def _is_split(swarm: Any, copies: int) -> bool:
    """Return whether two nodes serve the model, with so many copies of each layer."""
    return bool(swarm["is_covered"]) and set(swarm["coverage"]) == {copies} and len(spans_of(swarm)) == 2


def has_draft_model(swarm: Any) -> bool:
    """Return whether a gateway's status names a draft model. Until that has loaded, it drafts by lookup."""
    return swarm["drafts"]["source"] not in (None, *SOURCES.values())


def spans_of(swarm: Any) -> list[str]:
    """Return the layers of the serving nodes in a gateway's status."""
    return sorted("{}:{}".format(*peer["layers"]) for peer in swarm["peers"] if peer["state"] == "serving")


@asynccontextmanager
async def plain_gateway(machine: Machine) -> AsyncIterator[Server]:
    """Yield a further gateway of the machine's swarm, which does not speculate."""
    port = next(_ports)
    options = "--drafter=none", "--speculation=off", f"--port={port}"
    async with machine.run("plain", sys.executable, "-m", "dsd_client", "serve", *options) as gateway:
        await wait_for("gateway", [gateway], server := Server(machine.namespace, port), "/ready")
        yield server


@dataclass(frozen=True, slots=True)
class Rival:
    """A setting of llama-server: how it splits the model, and the source and the most of its drafts."""

    remote_layers: int | None
    """The layers on the second machine; None if each machine has half of every tensor."""
    drafts: str
    length: int

    @classmethod
    def parse(cls, text: str) -> "Rival":
        """Parse LAYERS or `tensors`, which :ngramK, :modelK or :bothK may follow."""
        if (match := re.fullmatch(r"(?:(\d+)|tensors)(?::(ngram|model|both)(\d+))?", text)) is None:
            raise ValueError(text)
        return cls(int(match[1]) if match[1] else None, match[2] or "", int(match[3] or 0))

    @property
    def splits_tensors(self) -> bool:
        return self.remote_layers is None

    def __str__(self) -> str:
        where = {None: "RPC tensors", 0: "one machine"}.get(self.remote_layers, f"RPC {self.remote_layers}")
        return f"{where}:{self.drafts}{self.length}" if self.drafts else where

    def rpc_machines(self, pair: Sequence[Machine]) -> Sequence[Machine]:
        """Return the machines with an RPC server. llama-server gives no part of a tensor to its own process's CPU."""
        if self.splits_tensors:
            return pair
        return pair[1:] if self.remote_layers else ()

    def split_options(self) -> list[object]:
        """Return the options that split the model.

        With layers, the first machine keeps the LM head, so that no logits cross the link.
        """
        if self.remote_layers is None:
            return ["-sm", "tensor", "-ngl", "all", "-fa", "on"]
        if not self.remote_layers:
            return []
        return ["-ngl", self.remote_layers + 1, "-ot", r"^(token_embd|output|output_norm)\.weight=CPU"]

    def draft_options(self, drafter: Path | None) -> list[object]:
        """The draft model runs on the first machine. With split tensors it needs a device, which is that machine's server."""
        options: list[object] = []
        if self.drafts in ("ngram", "both"):
            options += ["--spec-type", "ngram-simple", "--spec-ngram-simple-size-n", 3]
            options += ["--spec-ngram-simple-size-m", self.length]
        if self.drafts in ("model", "both"):
            options += ["--spec-type", "draft-simple", "-md", drafter]
            options += ["-ngld", "all", "-devd", "RPC0"] if self.splits_tensors else ["-ngld", 0, "-devd", "none"]
            options += ["--spec-draft-n-max", self.length, "--spec-draft-p-min", MIN_DRAFT_PROBABILITY]
            options += REJECTION_SAMPLING
        return options


@asynccontextmanager
async def llama_server(
    pair: Sequence[Machine], programs: Path, target: Path, drafter: Path | None, rival: Rival
) -> AsyncIterator[Server]:
    """Run llama-server on the first machine, and the RPC servers that it needs. They get huge pages, as DSD's workers do."""
    port, rpc_port, threads = next(_ports), next(_ports), len(pair[0].cores)
    options = ["-m", target, "--fit", "off", "-t", threads, "-np", 1, "-c", CONTEXT_TOKENS, "--port", port]
    async with AsyncExitStack() as stack:
        started = []
        if hosts := rival.rpc_machines(pair):
            for host in hosts:
                remote = programs / "ggml-rpc-server", "-H", host.ip, "-p", rpc_port, "-t", threads
                started.append(await stack.enter_async_context(host.run("ggml-rpc-server", *remote, variables=HUGE_PAGES)))
            await asyncio.sleep(RPC_START_SECONDS)
            options += ["--rpc", ",".join(f"{host.ip}:{rpc_port}" for host in hosts)]
        command = programs / "llama-server", *options, *NO_SAVED_PROMPTS, *rival.split_options(), *rival.draft_options(drafter)
        started.append(await stack.enter_async_context(pair[0].run("llama-server", *command, variables=HUGE_PAGES)))
        await wait_for("llama-server", started, server := Server(pair[0].namespace, port), "/health")
        yield server


async def wait_for(
    what: str, programs: Sequence[Program], server: Server, path: str, is_ready: Callable[[Any], bool] = bool
) -> None:
    """Wait until the answer to a GET of `path` is as wanted. Raises DsdError as soon as one of the `programs` ends."""
    print(f"waiting for the {what}", file=sys.stderr)
    with suppress(TimeoutError):
        async with asyncio.timeout(START_SECONDS):
            while True:
                for program in programs:
                    program.require_running()
                with suppress(OSError, DsdError):
                    if is_ready(await asyncio.to_thread(fetch, server, path)):
                        return
                await asyncio.sleep(POLL_SECONDS)
    raise TimedOut(f"there is no {what} after {START_SECONDS:.0f} s", "see the logs under --out")
