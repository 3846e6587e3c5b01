"""A volunteer's `setup.json` with the options that `dsd up` shares with `dsd-node start`, as first written."""

from pathlib import Path

import pytest

from dsd_launcher.home import Home
from dsd_launcher.saved_setup import node_config_of
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick


def test_the_saved_options_reach_the_node(tmp_path):
    private_copy(Path(__file__).with_name("up_options") / "home", tmp_path / "home")
    config = node_config_of(Home(tmp_path / "home").require_setup())
    assert (config.join, config.layers, config.draft_head) == (("swarm.example.org",), "0:3", "off")
    assert (config.sizing.options.kv_cache_type, config.deterministic, config.idle_unload_seconds) == ("q8_0", False, None)
