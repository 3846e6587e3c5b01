"""Swarms with a prefix cache on disk, which a test starts again and again on the same data directories."""

from contextlib import asynccontextmanager

from dsd_client import Client
from dsd_client.emulation.local_swarm import LocalSwarm
from dsd_core.network.transport import Secure
from dsd_node.stage.disk.store import DIRECTORY
from tests.conftest import InProcessSwarm


class Machines:
    """The data directories of one node for each range of layers, and of a client."""

    def __init__(self, model, spans, folder):
        self.model, self._spans, self._folder = model, spans, folder

    def files(self, pattern="*", node="*"):
        return sorted(self._folder.glob(f"node-{node}/{DIRECTORY}/{pattern}"))

    @asynccontextmanager
    async def running(self, budget=1 << 30, **client_options):
        """Start all nodes and the client, and yield the client. The swarm is `self.swarm` meanwhile."""
        self.swarm = InProcessSwarm()
        try:
            for number, layers in enumerate(self._spans):
                data_dir = self._folder / f"node-{number}"
                transport, disk_cache = Secure.from_data_dir(data_dir), (data_dir, budget)
                await self.swarm.start(self.model, layers, transport=transport, keep_seconds=600.0, disk_cache=disk_cache)
            options = {"data_dir": self._folder / "client", "audit": None} | client_options
            async with Client(self.swarm.addresses, str(self.model), "none", **options) as client:
                yield client
        finally:
            await self.swarm.stop()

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
        Client(swarm.joins, last, "none", data_dir=folder / "client", audit=None) as client,
    ):
        yield swarm, client
