"""Seed nodes are needed only for joining. With all seeds killed, nodes restart and no request fails."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_client.swarm.client import SwarmClient
from dsd_core.network.joining.last_swarm import LastSwarm
from tests.conftest import TinyModel, eventually
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("failover")

PROMPT = "question: how many shells does mia have? answer:"
ROUNDS = 4
SECONDS = 30.0


async def test_restarted_nodes_rejoin_after_the_seed_is_gone(target: TinyModel, tmp_path: Path) -> None:
    """Each node in turn is killed, and started again on another port with nothing but its data directory."""
    model, homes = str(target), [str(tmp_path / name) for name in ("a", "b", "c", "d")]
    spans = ["0:2", "2:4", "0:2", "2:4"]
    running: list[LocalSwarm] = []
    async with LocalSwarm(model, ["0:4"], threads=1) as seeds:
        [seed] = seeds.nodes
        for span, home in zip(spans, homes, strict=True):
            running.append(await _node(model, span, home, "--join", seed.join))
        try:
            async with swarm_client([seed.join], model, "ngram", data_dir=tmp_path / "client") as client:
                expected = await _ask(client)
            await _are_known(running, homes)
            seed.process.kill()
            await seed.process.wait()
            for again in range(ROUNDS):
                index = again % len(homes)
                running[index].nodes[0].process.kill()
                await running[index].__aexit__()
                async with swarm_client((), model, "ngram", data_dir=tmp_path / "client") as client:
                    assert await _ask(client) == expected
                running[index] = await _node(model, spans[index], homes[index])
                await _are_known(running, homes)
                async with swarm_client((), model, "ngram", data_dir=tmp_path / "client") as client:
                    assert await _ask(client) == expected
        finally:
            for swarm in running:
                await swarm.__aexit__()


async def _node(model: str, span: str, home: str, *options: str) -> LocalSwarm:
    return await LocalSwarm(model, [span], threads=1, options=[["--data-dir", home, *options]]).__aenter__()


async def _are_known(running: Sequence[LocalSwarm], homes: Sequence[str]) -> None:
    """Returns when each node would find all that run if it were started again."""
    addresses = {swarm.nodes[0].address for swarm in running}
    for home in map(Path, homes):
        await eventually(partial(_remembers, home, addresses), SECONDS)


def _remembers(home: Path, addresses: set[str]) -> bool:
    kept = LastSwarm(home).read()
    return kept is not None and addresses <= {str(address) for address, _ in kept.seeds}


async def _ask(client: SwarmClient) -> list[int]:
    return list((await client.generate(PROMPT, max_new_tokens=16)).token_ids)
