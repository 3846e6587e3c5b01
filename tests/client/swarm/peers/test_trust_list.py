"""Every way to set the list of trusted nodes holds for every program that sends prompts."""

import json

import pytest

from dsd_client.swarm.peers.trust_list import trusted_nodes
from dsd_core.cli.settings import config_file
from dsd_core.errors import NotCovered, UsageError
from dsd_core.local_state.home_files import HomeFiles
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.seeds import Seeds
from testbed.simulation.world import simulated
from tests.client.swarm.peers.test_discovery import members  # noqa: F401
from tests.client.swarm.peers.test_trusted_nodes import club, token
from tests.core.network.trust.test_invitations import CODE, GUEST
from tests.swarm_client import swarm_client

# ruff: noqa: F811

SEEDS = Seeds.parse([CODE.encode()])


@pytest.fixture
def set_trust(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))

    def write(path, text):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(0o600)
        path.write_text(text)

    def set_trust(source, value):
        if source == "environment":
            monkeypatch.setenv("DSD_TRUST", value)
        elif source == "file":
            write(config_file(), f"[client]\ntrust = {json.dumps(value)}\n")
        else:
            setup = {"join": [CODE.encode()], "model": None, "is_founder": False, "options": {"trust": value}}
            write(HomeFiles().setup_file, json.dumps(setup))

    return set_trust


@pytest.mark.parametrize("source", ["file", "environment", "saved"])
@simulated
async def test_the_sdk_sends_no_prompt_to_a_node_that_the_settings_omit(members, target, set_trust, source):
    nodes = await club(members, "north")
    set_trust(source, "east")
    with pytest.raises(NotCovered, match="not in --trust"):
        async with swarm_client(token(GUEST, nodes), str(target), "none", timeout=0.5) as client:
            await client.generate([1, 2, 3], max_new_tokens=1)
    assert not nodes[0].engine.stores


def test_the_most_specific_list_counts(set_trust):
    assert trusted_nodes(None, SEEDS) is None
    for source, name in ("file", "north"), ("environment", "east"), ("saved", "south"):
        set_trust(source, name)
        assert trusted_nodes(None, SEEDS) == {name}
    assert trusted_nodes(["west"], SEEDS) == {"west"}


def test_a_saved_list_does_not_apply_to_another_swarm(set_trust):
    set_trust("saved", "east")
    assert trusted_nodes(None, Seeds.parse([JoinCode.generate().encode()])) is None


@pytest.mark.parametrize(("source", "value"), [("file", []), ("file", ""), ("file", False), ("environment", " ")])
def test_an_empty_list_is_an_error_that_names_its_source(set_trust, source, value):
    set_trust(source, value)
    with pytest.raises(UsageError, match=r"config\.toml: trust|\$DSD_TRUST"):
        swarm_client(CODE.encode())
