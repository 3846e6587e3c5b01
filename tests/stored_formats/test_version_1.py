"""Files in their first format, as the releases in docs/FORMATS.md write them. They are never written anew."""

import hashlib
from pathlib import Path

import pytest

from dsd_client.cli.commands.drafter_offer import read_answers
from dsd_core.local_state.home_files import Setup
from dsd_core.network import private_file
from dsd_engine.weights.gguf.format import encode
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.hash_list import decode_list
from dsd_engine.weights.sharing.offer import OwnFiles, hash_and_offer
from dsd_engine.weights.sharing.overrides import overrides_to_offer
from dsd_engine.weights.sharing.peer_files import MODEL
from dsd_launcher.home import Home
from dsd_launcher.pairing import read_pairing
from dsd_node import control
from dsd_node.serving_history import read_stored_spans
from tests.stored_formats.test_0d49802 import FROZEN, TENSOR_BYTES

pytestmark = pytest.mark.quick

OVERRIDES_LIST = Path(__file__).with_name("version_1") / "hash-list-with-overrides.bin"


@pytest.fixture
def directory(tmp_path):
    for path in Path(__file__).with_name("version_1").iterdir():
        private_file.replace(tmp_path / "home" / path.name, path.read_bytes())
    (tmp_path / "home").chmod(0o700)
    return tmp_path / "home"


def test_a_saved_setup_is_resumed(directory):
    assert Home(directory).read_setup() == Setup(("NCXZF-FZTJQ-86T71-GRHJXG",), "smollm2", True, {"drafter": "none"})


def test_a_paired_phone_keeps_its_key_and_port(directory):
    pairing = read_pairing(Home(directory))
    assert (pairing.key, pairing.port) == ("q2Vt7Yx0c9LrPz4mHs8KdW1e", 4280)


def test_the_answers_about_drafter_downloads_are_remembered(directory):
    assert read_answers(directory) == {"Qwen/Qwen3-0.6B-GGUF:Q8_0": True, "owner/recommended": False}


def test_a_stored_span_counts_while_its_files_exist(directory, monkeypatch):
    monkeypatch.setattr("os.path.exists", lambda path: "kept" in str(path))
    found = [(span.model.name, span.layers, span.num_layers) for span in read_stored_spans(directory)]
    assert found == [("owner/kept:Q8_0", range(16, 30), 30), ("owner/deleted:Q8_0", range(0), 30)]


def test_a_request_for_other_settings_is_understood(directory):
    report, request = control.pending(directory)
    assert request == control.Reload(8_000_000_000, {"context_length": 32768}, 600.0)
    assert (report.step, report.detail) == (control.Step.LOADING, "the node reloads")


def offer_with_overrides(folder):
    path = folder / "model.gguf"
    path.write_bytes((FROZEN / "weights-header.bin").read_bytes() + bytes(TENSOR_BYTES))
    overrides = overrides_to_offer({"tokenizer.chat_template": encode("{{ messages }}")})
    return hash_and_offer([OwnFiles(MODEL, Weights.of([LocalFile.open(path)])), overrides], {}, lambda nbytes: None)


def test_the_same_weights_and_overrides_still_have_the_same_root(tmp_path):
    hash_list = OVERRIDES_LIST.read_bytes()
    assert offer_with_overrides(tmp_path).root == hashlib.sha256(hash_list).hexdigest()
    assert [file.role for file in decode_list(hash_list)] == ["model", "overrides"]
