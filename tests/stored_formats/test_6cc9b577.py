"""What 0.8.0 wrote for a node, a client and `dsd up`. The prefix is from the first stage of a tiny LFM2."""

import json
from dataclasses import asdict
from pathlib import Path

import numpy as np
import pytest

from dsd_client.commands.drafter_offer import read_answers
from dsd_core.backends.llama_cpp.kv_cache.archive import PARENT_BLOCKS
from dsd_core.backends.llama_cpp.recurrent.archive import restored_tree
from dsd_core.backends.llama_cpp.recurrent.checkpoints import Checkpoint
from dsd_core.decoding.prefix_hashes import PrefixHashes
from dsd_core.model.block_files import read_blocks
from dsd_launcher.home import Home
from dsd_node.__main__ import cli
from dsd_node.commands.saved_options import read_options
from dsd_node.stage.disk.store import DIRECTORY, PrefixStore
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("6cc9b577")
SPAN = "a00d096538ac59d6a3f7880c61263e0da82ad1222c7aae6786e1132f19b3a98a"
CALLER = "69f4c3ec1379e7515b089f7794dd6dfdf7c3f4e50e1de5481178207ce9d26351"
PROMPT = [32 + position % 95 for position in range(300)]


@pytest.fixture
def stored(tmp_path):
    private_copy(FROZEN, tmp_path / "dsd")
    return tmp_path / "dsd"


def test_a_node_keeps_its_options_with_the_limit_on_activations(stored):
    assert read_options(stored / "node", cli.commands["start"]) == {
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


def test_a_hybrids_prefix_keeps_its_blocks_its_checkpoints_and_its_inputs(stored):
    store = PrefixStore(stored / "node", 1 << 30, SPAN)
    entry, length = store.match(CALLER, PrefixHashes.of(PROMPT))
    saved, files = store.files_of(entry, length)
    blocks = read_blocks(files)
    assert (saved.version, length) == (2, len(PROMPT))
    assert [block.tobytes() for block in blocks] == [
        (FROZEN / "node" / DIRECTORY / Path(file.path).name).read_bytes() for file in files
    ]
    assert len(blocks) == len(list(FROZEN.rglob("*.block")))

    tree = restored_tree(saved, blocks[-saved.fields[PARENT_BLOCKS] :], input_width=None)
    checkpoints = {kind: state.length for state, kind in tree.checkpoints.saved.items()}
    assert (tree.anchor.length, checkpoints) == (303, {Checkpoint.EARLIER: 256, Checkpoint.PROMPT: 292})
    inputs = [*np.concatenate(tree.inputs.blocks), *tree.inputs.rows.values()]
    assert inputs[: len(PROMPT)] == PROMPT
