"""The settings with which a local swarm starts its nodes."""

from unittest.mock import AsyncMock

import pytest

from dsd_client.cli.emulation import local_swarm
from dsd_node.__main__ import cli


async def test_the_nodes_join_neither_the_swarm_of_the_environment_nor_that_of_the_settings(monkeypatch):
    """`dsd bench` puts its machine's swarm into the environment."""
    monkeypatch.setenv("DSD_JOIN", "127.0.0.1:1")
    monkeypatch.setattr(local_swarm, "start_child", start := AsyncMock(side_effect=OSError))
    with pytest.raises(OSError):  # noqa: PT011
        await local_swarm.LocalSwarm("dsd-embedded", ["0:1"]).__aenter__()
    for name, value in start.call_args.kwargs["env"].items():
        monkeypatch.setenv(name, value)
    _, command, *arguments = start.call_args.args
    context = cli.commands[command].make_context(command, arguments, default_map={"join": ["127.0.0.1:2"]})
    assert not context.params["join"]
