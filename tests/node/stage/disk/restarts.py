"""Swarms with a prefix cache on disk, which a test starts again and again on the same data directories."""

import asyncio
import shutil
from contextlib import asynccontextmanager, suppress

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_core.network.transport import Secure
from dsd_core.system.tasks import cancel_all
from dsd_node.stage.disk.directory import DIRECTORY
from dsd_node.stage.disk.entry import decode_header
from tests.conftest import InProcessSwarm, eventually
from tests.swarm_client import swarm_client

SNAPSHOT_ATTEMPTS = 100


def longest_entry(folder, node):
    """Return the tokens of a node's longest prefix on the disk."""
    lengths = [0]
    for path in folder.glob(f"node-{node}/{DIRECTORY}/*.prefix"):
        with suppress(FileNotFoundError):
            lengths.append(decode_header(path.read_bytes()).length)
    return max(lengths)


def _snapshot(directory, destination):
    """Copy a directory as it was at one moment. A copy during which a node replaces an entry may lack both versions."""
    for _ in range(SNAPSHOT_ATTEMPTS):
        paths = set(directory.rglob("*"))
        with suppress(shutil.Error):
            shutil.copytree(directory, destination)
            if set(directory.rglob("*")) == paths:
                return
        shutil.rmtree(destination)
    raise AssertionError(f"{directory} keeps changing, or cannot be copied")


class Machines:
    """The data directories of one node for each range of layers, and of a client."""

    def __init__(self, model, spans, folder, **runtime_options):
        self.model, self._spans, self._folder = model, spans, folder
        self._runtime_options = runtime_options

    def files(self, pattern="*", node="*"):
        return sorted(self._folder.glob(f"node-{node}/{DIRECTORY}/{pattern}"))

    @asynccontextmanager
    async def running(self, budget=1 << 30, **client_options):
        """Start all nodes and the client, and yield the client. The swarm is `self.swarm` meanwhile."""
        self.swarm, ticks = InProcessSwarm(), []
        try:
            for number, layers in enumerate(self._spans):
                data_dir = self._folder / f"node-{number}"
                settings = {"transport": Secure.from_data_dir(data_dir), "disk_cache": (data_dir, budget)}
                node = await self.swarm.start(self.model, layers, keep_seconds=600.0, **settings, **self._runtime_options)
                ticks.append(asyncio.create_task(node.service.sessions.close_idle(every=0.05)))
            options = {"data_dir": self._folder / "client", "audit": None} | client_options
            async with swarm_client(self.swarm.addresses, str(self.model), "none", **options) as client:
                yield client
        finally:
            await cancel_all(ticks)
            await self.swarm.stop()

    async def until_saved(self, tokens):
        """Wait until every node has an entry of at least this many tokens."""
        await eventually(lambda: all(longest_entry(self._folder, node) >= tokens for node in range(len(self._spans))), 60.0)

    def after_a_power_cut(self):
        """Return machines with what is on the disks now."""
        folder = self._folder / "power-cut"
        for directory in (*self._folder.glob("node-*"), self._folder / "client"):
            _snapshot(directory, folder / directory.name)
        return Machines(self.model, self._spans, folder, **self._runtime_options)

    async def evict(self):
        """Evict every prefix from memory, and wait until it is written."""
        for node in self.swarm.nodes:
            await node.service._kv_allocator.close()

    async def ask(self, prompt, **options):
        """Start everything, ask for four tokens, and stop everything."""
        async with self.running(**options) as client:
            return await client.generate(prompt, max_new_tokens=4, logprobs=1)


@asynccontextmanager
async def real_nodes(folder, models):
    """Run `dsd-node start --prefix-cache-disk` for each range of layers and its model, and yield the swarm and a client."""
    options = [
        ["--model", model, "--data-dir", f"{folder}/node-{number}", "--prefix-cache-disk", "1", "--prefix-cache-minutes", "10"]
        for number, model in enumerate(models.values())
    ]
    last = list(models.values())[-1]
    async with (
        LocalSwarm(last, list(models), threads=1, options=options) as swarm,
        swarm_client(swarm.joins, last, "none", data_dir=folder / "client", audit=None) as client,
    ):
        yield swarm, client
