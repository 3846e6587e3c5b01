"""Files that the code of commit 0d49802 wrote. They are never written anew, and the key in them protects nothing."""

import hashlib
import shutil
from pathlib import Path

import pytest

from dsd_core.membership.orders import OrderedModel
from dsd_core.network import private_file
from dsd_core.network.access.founder import saved_proof, verified_order
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_engine.llama_cpp.native import installed_build
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.hash_list import decode_list
from dsd_engine.weights.sharing.offer import OwnFiles, hash_and_offer
from dsd_engine.weights.sharing.peer_files import MODEL
from dsd_launcher.home import Home
from dsd_launcher.service.environment import restore_environment
from dsd_node.membership.swarm_membership import find_seeds
from dsd_node.serving_history import read_last_layers, read_root
from dsd_node.switching import order_book, requests
from tests.client.chat_store.sample_chats import saved_chats

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("0d49802")
CODE, EARLIER_CODE = "NCXZF-FZTJQ-86T71-GRHJXG", "JKD28-ECFZ6-7AKGJ-JBZKVN"
PEER = "cw4bsbrba62vvyvb5rzwngj3kjbdp5hopfiv6vtni3j4onbxmhja"
NAME = "HuggingFaceTB/SmolLM2-135M-Instruct:Q8_0"
ROOT = "352d93ade8f5e804a8a0cd56483a56bdb97c1ddfa146c31950b5c58bd124adc1"
TENSOR_BYTES = 2_621_472
"""More than one chunk of a hash list."""


@pytest.fixture
def home(tmp_path):
    """A copy of a founder's directory. Git does not keep the modes of private files."""
    for path in (FROZEN / "home").rglob("*"):
        if path.is_file():
            private_file.replace(tmp_path / "home" / path.relative_to(FROZEN / "home"), path.read_bytes())
    (tmp_path / "home").chmod(0o700)
    return Home(tmp_path / "home")


def secret_of(code):
    return find_seeds([code], private=False, data_dir=None).secret


@pytest.mark.parametrize("code", [CODE, EARLIER_CODE])
def test_the_founder_still_proves_that_it_created_its_swarms(home, code):
    assert Identity.load_or_create(home.node_dir).peer_id == PEER
    assert saved_proof(PEER, home.node_dir, secret_of(code))
    assert saved_proof(PEER, home.node_dir, JoinCode.generate().secret) is None


def test_the_saved_order_still_verifies(home):
    signed = bytes.fromhex((home.node_dir / order_book.FILE).read_text())
    order = verified_order(signed, secret_of(CODE))
    assert (order.founder, order.sequence) == (PEER, 1_790_000_000_000)
    assert order.current == OrderedModel(NAME, "ab" * 32, "cd" * 32, "1f" * 20, "float32", ROOT)
    assert order.proposed == OrderedModel("qwen3-8b", "ef" * 32)
    assert verified_order(signed, secret_of(EARLIER_CODE)) is None


def test_a_node_finds_its_swarm_layers_root_and_last_switch(home):
    seeds = find_seeds([], private=False, data_dir=home.node_dir)
    assert (seeds.secret, seeds.model) == (secret_of(CODE), NAME)
    assert [(str(address), peer) for address, peer in seeds.peers] == [("192.168.1.10:4100", PEER)]
    assert [read_last_layers(home.node_dir, 32 * model) for model in ("ab", "ef")] == [range(14), range(18, 36)]
    assert read_root(home.node_dir, NAME) == ROOT
    report = requests.read_report(home.node_dir)
    assert (report.model, report.step, report.detail) == (NAME, requests.Step.DONE, f"the swarm serves {NAME}")


def test_dsd_up_reads_its_setups_state_and_environment(home, monkeypatch):
    setup = home.read_setup()
    assert (setup.join, setup.model, setup.is_founder) == ((CODE,), NAME, True)
    assert setup.options == {"memory": "8", "context-length": "8192"}
    shutil.copyfile(home.previous_setup_file, home.setup_file)
    assert home.read_setup().join == (EARLIER_CODE, "192.168.1.20:4100")
    state = home.read_state()
    assert (state.phase, state.peer_id, state.listen, state.url) == ("serving", PEER, "0.0.0.0:4100", "http://127.0.0.1:8000")
    monkeypatch.setattr("os.environ", environment := {})
    restore_environment(home.directory)
    assert environment == {"HF_HOME": "/data/hub"}


def test_the_installed_gpu_build_is_found(monkeypatch):
    monkeypatch.setattr(installed_build, "root", lambda: FROZEN)
    record = installed_build.read_record()
    assert (record.choice, record.tag, record.backend, record.directory) == ("auto", "b11549", "vulkan", "b11549-vulkan")


def test_the_same_weights_still_have_the_same_root(tmp_path):
    """A saved order and `model_root` name weights by their root."""
    header, hash_list = (FROZEN / "weights-header.bin").read_bytes(), (FROZEN / "hash-list.bin").read_bytes()
    path = tmp_path / "model.gguf"
    path.write_bytes(header + (bytes(range(251)) * (TENSOR_BYTES // 251 + 1))[:TENSOR_BYTES])
    files = OwnFiles(MODEL, Weights.of([LocalFile.open(path)]), [("token_embd.weight", len(header) + 64, 32)])
    assert hash_and_offer([files], {}, lambda nbytes: None).root == ROOT == hashlib.sha256(hash_list).hexdigest()
    (listed,) = decode_list(hash_list)
    assert (listed.size, [extent.length for extent in listed.extents]) == (path.stat().st_size, [180, 2_621_440, 32])


def test_a_chat_with_an_image_opens(home):
    [chat] = saved_chats(home.client_dir)
    (image,) = chat.messages[0]["images"]
    assert [message["content"] for message in chat.messages] == ["Which colour is ?", "Red."]
    assert (image["at"], image["url"][:33], image["url"][-8:]) == (16, "data:image/png;base64,iVBORw0KGgo", "rkJggg==")
