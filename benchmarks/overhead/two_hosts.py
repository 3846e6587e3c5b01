"""Two hosts on one cable, as network namespaces, for benchmarks of `dsd up`. They need Linux, root and iproute2."""

import asyncio
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from pathlib import Path

from dsd_core.cli.child_process import start_child, stop_child
from testbed.machines.homes import on_half_the_cores

ROUND_SECONDS = 180.0


async def download(model: str) -> None:
    node = await start_child("dsd_node", "start", f"--model={model}", "--listen=127.0.0.1:0", "--json", stdout=subprocess.PIPE)
    assert node.stdout
    try:
        if not await node.stdout.readline():
            raise SystemExit(f"a node cannot load {model}")
    finally:
        await stop_child(node, ROUND_SECONDS)


@contextmanager
def two_machines() -> Iterator[list[str]]:
    """Yield two namespaces that share one cable, and have no route to this machine's network."""
    names = [f"dsd-{secrets.token_hex(4)}" for _ in range(2)]
    with ExitStack() as cleanup:
        for name in names:
            _ip(f"netns add {name}")
            cleanup.callback(_ip, f"netns delete {name}")
        _ip(f"-n {names[0]} link add lan type veth peer name lan netns {names[1]}")
        for number, name in enumerate(names, 2):
            for command in (f"address add 192.168.1.{number}/24 dev lan", "link set lan up", "link set lo up"):
                _ip(f"-n {name} {command}")
        yield names


def _ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def running_up(
    namespace: str, directory: Path, memory: str, *arguments: str
) -> AbstractAsyncContextManager[asyncio.StreamReader]:
    options = ("--no-browser", f"--data-dir={directory}", f"--memory={memory}")
    return on_half_the_cores("ip", "netns", "exec", namespace, sys.executable, "-m", "dsd_launcher", "up", *arguments, *options)
