"""Where a node that names its model takes the settings from, when it starts again."""

import pytest

from dsd_core.network.joining.last_swarm import LastSwarm
from tests.conftest import eventually, time_limit
from tests.node.placement.test_newcomers import Nodes, config, stopped


def serves(data_dir):
    return LastSwarm(data_dir).seeds(()).model


@pytest.mark.faults("sessions")
async def test_a_node_with_fixed_layers_keeps_its_settings_and_does_not_wait_for_a_seed_that_is_off(target, tmp_path, capsys):
    nodes = Nodes(lambda: capsys.readouterr().out)
    async with stopped(nodes):
        [seed] = await nodes.start(config([], model=f"{target}+yarn=2", layers="0:2"))
        joiner = {"model": str(target), "layers": "2:4", "data_dir": tmp_path}
        await nodes.start(config([seed["address"]], **joiner))
        await eventually(lambda: serves(tmp_path) == f"{target}+yarn=2")
        await nodes.end(0)
        await nodes.end(0)
        async with time_limit(30):  # Waiting for the seed would take three gossip rounds.
            await nodes.start(config([seed["address"]], round_seconds=60.0, **joiner))
        await eventually(lambda: serves(tmp_path))
        assert serves(tmp_path) == f"{target}+yarn=2"
