"""Starts DSD's nodes and gateways side by side. Each waits for the others by itself."""

import sys
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

from benchmarks.devices.machines import Program
from benchmarks.gpu.sizes import GIB
from benchmarks.two_machines.requests import Server
from benchmarks.two_machines.servers import SWARM_PATH, Machine, has_draft_model, wait_for

PLAIN = "--drafter=none", "--speculation=off"


def node(machine: Machine, model: Path, port: int, *options: object) -> AbstractAsyncContextManager[Program]:
    """Run a node, all of whose capacity one client may use."""
    own = f"--model={model}", f"--listen={machine.ip}:{port}", "--no-lan", "--peer-share=1", "--wait"
    return machine.run("node", sys.executable, "-m", "dsd_node", "start", *own, *options)


def memory_option(nbytes: int) -> str:
    return f"--memory={nbytes / GIB:.2f}"


def gateway(
    machine: Machine, model: Path, node_port: int, server: Server, *options: object
) -> AbstractAsyncContextManager[Program]:
    """Run a gateway as `server`, which joins the node on its own machine."""
    name = f"gateway-{server.port}"
    own = f"--model={model}", f"--join={machine.ip}:{node_port}", f"--port={server.port}", f"--data-dir={machine.folder / name}"
    return machine.run(name, sys.executable, "-m", "dsd_client", "serve", *own, "--wait", *options)


async def until_serving(server: Server, programs: Sequence[Program], *, has_drafter: bool = False) -> None:
    """Wait until a gateway takes requests. Raises DsdError as soon as one of the `programs` ends."""

    def is_ready(swarm: Any) -> bool:
        return bool(swarm["is_covered"]) and (not has_drafter or has_draft_model(swarm))

    await wait_for("swarm", programs, server, SWARM_PATH, is_ready)
