"""Nodes of a private swarm in this process."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import pairwise

import pytest

from dsd_core.network.identity import Identity
from dsd_engine.weights.gguf import span_files
from dsd_node.commands.start import serve
from dsd_node.sizing import Sizing
from dsd_node.switching.requests import read_report, submit
from tests.conftest import eventually
from tests.node.placement.test_newcomers import ROUND_SECONDS, Nodes, config, stopped
from tests.ports import free_port
from tests.swarm_client import swarm_client

SMALL, LARGE = "dsd-embedded-drafter:F16", "dsd-embedded:F16"
MEMORY = int(0.065 * 2**30)
"""With the four sessions of SIZING, it holds all of SMALL, but at most six of the eight layers of LARGE."""
SIZING = Sizing(min_sessions=4)
PROMPT = list(range(5, 12))


class Swarm:
    """The founder is the machine "desktop"."""

    def __init__(self, nodes, directory):
        self.nodes = nodes
        self.directory = directory
        self.token = None
        self._configs = {}
        self._tasks = {}
        self._peers = {}

    async def start(self, name, **settings):
        """Start a machine, with its earlier settings if it has run before, and return its ready message."""
        listen = replace(config(()).listen, port=free_port())
        given = {"data_dir": self.directory / name, "name": name, "memory": MEMORY, "listen": listen, "private": not self.token}
        given["sizing"] = SIZING
        first = config([self.token] if self.token else (), **given)
        self._configs[name] = replace(self._configs.get(name, first), **settings)
        self._peers[name] = Identity.load_or_create(self.directory / name).peer_id
        earlier = len(self.loads(name))
        self._tasks[name] = asyncio.create_task(serve(self._configs[name]))
        self.nodes.running.append(self._tasks[name])
        await eventually(lambda: len(self.loads(name)) > earlier, seconds=60)  # Others may reload meanwhile, to free memory.
        ready = self.last_ready(name)
        self.token = self.token or ready["join"]
        await asyncio.sleep(3 * ROUND_SECONDS)  # for its record to spread
        return ready

    async def stop(self, name):
        await self.nodes.end(self.nodes.running.index(self._tasks[name]))

    def loads(self, name):
        """Return the models that a machine has become ready with, in order."""
        self.nodes._count()
        return [ready["model"] for ready in self.nodes.ready if ready["peer_id"] == self._peers[name]]

    def last_ready(self, name):
        self.nodes._count()
        return next(ready for ready in reversed(self.nodes.ready) if ready["peer_id"] == self._peers[name])

    async def forget_earlier_loads(self):
        """Wait for the final split, and count from there. The first machine loads again to share a model with the second."""

        def is_split():
            spans = sorted(self.last_ready(name)["layers"] for name in self._peers)
            return all(end == start for (_, end), (start, _) in pairwise(spans))

        await eventually(is_split, seconds=60)
        self.nodes.ready[:] = map(self.last_ready, self._peers)

    @property
    def report(self):
        self.nodes._count()  # raises the error of a node that has ended
        return read_report(self.directory / "desktop")

    async def use(self, model):
        submit(self.directory / "desktop", model)
        await eventually(lambda: self.report.has_ended, seconds=60)
        return self.report

    async def answer(self, model, tokens=8):
        async with swarm_client([self.token], model, "none") as client:
            return list((await client.generate(PROMPT, max_new_tokens=tokens)).token_ids)


@pytest.fixture
def started(capsys, tmp_path, monkeypatch):
    monkeypatch.setattr(span_files, "root", lambda: tmp_path / "spans")
    # A node's collection after an unload would scan this whole test process, for long enough that its peers seem dead.
    monkeypatch.setattr("gc.unfreeze", lambda: None)

    @asynccontextmanager
    async def start(model=SMALL, others=("laptop",)):
        swarm = Swarm(Nodes(lambda: capsys.readouterr().out), tmp_path)
        async with stopped(swarm.nodes):
            await swarm.start("desktop", model=model)
            for name in others:
                await swarm.start(name)
            yield swarm

    return start
