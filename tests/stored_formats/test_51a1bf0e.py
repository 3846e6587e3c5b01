"""What 0.9.0 wrote for `dsd up --also`, `dsd chat` and two nodes. The keys are of a swarm that ran only for this.

The prefixes are of a tiny Qwen3.5 and a tiny Gemma 3. Each is a second turn, after a system prompt of 100 tokens.
tests/faults/test_page_documents.py opens `browser.json`.
"""

import json
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest

from dsd_client.chat.saved_chats import SavedChats
from dsd_core.backends.llama_cpp.kv_cache.archive import PARENT_BLOCKS
from dsd_core.backends.llama_cpp.recurrent.archive import restored_tree
from dsd_core.backends.llama_cpp.recurrent.checkpoints import Checkpoint
from dsd_core.backends.llama_cpp.sliding_window import WINDOW_BLOCK
from dsd_core.decoding.prefix_hashes import PrefixHashes
from dsd_core.model.block_files import read_blocks
from dsd_core.network.access.founder import verified_order
from dsd_core.network.identity import Identity
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.prefix_cache.eviction import Reuse
from dsd_launcher.home import Home
from dsd_node import control, second_node
from dsd_node.sizing import Sizing
from dsd_node.stage.disk.store import DIRECTORY, PrefixStore
from dsd_node.switching.order_book import read_order
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("51a1bf0e")
MODEL, SECOND_MODEL = "dsd-embedded:F16", "dsd-embedded-drafter:F16"
SECOND_PEER = "oavkiiutggrg55yvoo2m4sthdknuquqaktskfkkqo6ydhd247zwq"
SPANS = {
    "hybrid": "8942e9fbe4341b799f2cf982625981ec913f5e62f68511320183cce98fc99a28",
    "window": "8512c3ddb34f064afbe9bb03e8cd3f9b4305d4120d31331d710fbb6404bf4d65",
}
CALLERS = {
    "hybrid": "7fa94cde238c642ddf5cfe4b9fe81ee2e6337189daafb36d8bd1313317210b5e",
    "window": "d1314b29b95beafbbb27845011f1ceedbd7db1c3404c2040f3217d03ac2641de",
}


@pytest.fixture
def home(tmp_path):
    private_copy(FROZEN / "home", tmp_path / "home")
    return Home(tmp_path / "home")


def prompt(tokens):
    return [32 + position % 95 for position in range(tokens)]


def whole_prefix(node, tokens, tmp_path):
    """Return a node's entry and its blocks, after checking that none is lost or changed."""
    private_copy(FROZEN / node, tmp_path / node)
    store = PrefixStore(tmp_path / node, 1 << 30, SPANS[node])
    entry, length = store.match(CALLERS[node], PrefixHashes.of(prompt(tokens)))
    saved, files = store.files_of(entry, length)
    blocks, frozen = read_blocks(files), FROZEN / node / DIRECTORY
    assert (saved.version, length, entry.reuse, entry.prompt_tokens) == (3, tokens, Reuse.CONTINUED, tokens - 1)
    assert [block.tobytes() for block in blocks] == [(frozen / Path(file.path).name).read_bytes() for file in files]
    assert len(blocks) == len(list(frozen.glob("*.block")))
    return saved, blocks


def test_a_hybrids_prefix_keeps_its_checkpoint_at_the_system_prompt(tmp_path):
    saved, blocks = whole_prefix("hybrid", 700, tmp_path)
    tree = restored_tree(saved, blocks[-saved.fields[PARENT_BLOCKS] :], input_width=None)
    checkpoints = {kind: state.length for state, kind in tree.checkpoints.saved.items()}
    assert (tree.anchor.length, checkpoints) == (700, {Checkpoint.BOUNDARY: 100, Checkpoint.STEP: 672, Checkpoint.PROMPT: 692})
    assert [*np.concatenate(tree.inputs.blocks), *tree.inputs.rows.values()] == prompt(700)


def test_a_sliding_windows_prefix_keeps_its_window_at_the_system_prompt(tmp_path):
    saved, _ = whole_prefix("window", 4300, tmp_path)
    assert [(block.start, block.stop) for block in saved.blocks if block.kind == WINDOW_BLOCK] == [(0, 64), (64, 116)]
    assert (saved.fields["floor"], saved.fields["boundary"]) == (312, 100)
    assert [saved.usable_length(shared) for shared in (100, 439, 440)] == [100, 116, 440]


def test_a_home_keeps_its_second_model_and_every_field_of_its_state(home):
    setup, state = home.read_setup(), home.read_state()
    assert (setup.model, setup.options["also"]) == (MODEL, SECOND_MODEL)
    assert verified_order(read_order(home.node_dir), setup.seeds.secret).current.name == MODEL
    assert (state.release, state.second_phase) == ("0.9.0", "serving")
    assert asdict(state).items() >= json.loads((FROZEN / "home" / "state.json").read_text()).items()


def test_the_second_node_keeps_its_key_its_swarm_and_its_model(home):
    directory = second_node.directory_beside(home.node_dir)
    seeds = LastSwarm(directory).seeds(())
    assert Identity.load_or_create(directory).peer_id == SECOND_PEER
    assert (seeds.model, seeds.swarm) == (SECOND_MODEL, LastSwarm(home.node_dir).seeds(()).swarm)
    assert read_order(directory) == read_order(home.node_dir)


def test_a_request_for_a_second_model_is_read_before_and_after_its_end(home):
    assert control.read_report(home.node_dir).detail == "the new settings apply"
    (home.node_dir / control.REPORT_FILE).unlink()
    _, request = control.pending(home.node_dir)
    assert replace(Sizing(), **request.sizing).second_model == SECOND_MODEL


def test_a_saved_chat_keeps_its_documents(home):
    [path] = (home.directory / "client" / "talks").iterdir()
    saved = SavedChats(home.directory / "client").read(path)
    text = "[File: my notes.txt]\nSea.\n[End of file]\n[File: a.pdf]\n[Page 1]\nSand.\n[End of file]\nWhy?"
    assert saved.title == "[my notes.txt] [a.pdf] Why?"
    assert [message["content"] for message in saved.messages] == [text, " 1"]
