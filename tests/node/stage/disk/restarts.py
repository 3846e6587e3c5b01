"""Swarms with a prefix cache on disk, which a test starts again and again on the same data directories."""

from contextlib import asynccontextmanager

from dsd_client import Client
from dsd_core.network.transport import Secure
from dsd_node.stage.disk.cache import DiskPrefixCache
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
                node = await self.swarm.start(self.model, layers, transport=Secure.from_data_dir(data_dir), keep_seconds=600.0)
                node.service._kv_allocator.disk = await DiskPrefixCache.open(node.engine, self.model.source, data_dir, budget)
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
