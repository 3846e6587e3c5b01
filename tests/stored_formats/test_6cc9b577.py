"""The files that 0.8.0 wrote for a node, a client and `dsd up`. The prefix is from the first stage of a tiny LFM2."""

import json
import shutil
from dataclasses import asdict
from pathlib import Path

import pytest

from dsd_client.cli.commands.drafter_offer import read_answers
from dsd_launcher.home import Home
from dsd_node.commands.saved_options import read_options
from dsd_node.prefix_expiry import delete_plain_prefixes
from dsd_node.stage.disk.directory import DIRECTORY
from dsd_node.stage.disk.store import expire_prefixes
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("6cc9b577")


@pytest.fixture
def stored(tmp_path):
    private_copy(FROZEN, tmp_path / "dsd")
    return tmp_path / "dsd"


def test_a_node_keeps_its_options_with_the_limit_on_activations(stored):
    assert read_options(stored / "node") == {
        "model": "dsd-embedded:F16",
        "memory": "0.5",
        "listen": "127.0.0.1:0",
        "name": "west",
        "no-port-mapping": True,
        "no-lan": True,
        "activations": "fp32",
    }


def test_a_client_keeps_its_answers_about_drafter_downloads(stored):
    assert read_answers(stored / "client") == {"Qwen/Qwen3-0.6B-GGUF:Q8_0": True, "owner/recommended": False}


def test_a_running_launchers_state_keeps_every_field_and_its_limit_on_memory(stored):
    state = Home(stored / "home").read_state()
    assert state.environment == {"DSD_MEMORY": "8"}
    assert asdict(state).items() >= json.loads((FROZEN / "home" / "state.json").read_text()).items()


def test_the_first_start_deletes_a_plain_prefix(stored):
    assert any((stored / "node" / DIRECTORY).glob("*.prefix"))
    expire_prefixes(stored / "node")
    assert not any((stored / "node" / DIRECTORY).iterdir())


def test_a_start_deletes_the_plain_prefixes_of_nodes_that_do_not_run_and_keeps_encrypted_ones(stored, tmp_path, monkeypatch):
    for variable in ("XDG_DATA_HOME", "LOCALAPPDATA"):
        monkeypatch.setenv(variable, str(tmp_path))
    unused = [stored / name / DIRECTORY for name in ("node/second", "node-4101", "home/node", "home/node/second")]
    for directory in unused:
        shutil.copytree(stored / "node" / DIRECTORY, directory)
    encrypted = shutil.copytree(FROZEN.parents[1] / "node/stage/disk/format_4", stored / "node-4102" / DIRECTORY)
    kept = set(encrypted.iterdir())
    delete_plain_prefixes(stored / "node")
    assert not [path for directory in unused for path in directory.iterdir()]
    assert set(encrypted.iterdir()) == kept
