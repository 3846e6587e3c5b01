"""The data directory's text files mean the same after an editor has saved them."""

import os

import pytest

from dsd_core.address import Address
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.tls.known_peers import KnownPeers
from dsd_node.serving_history import read_pin, write_pin

HERE, PEER = Address("127.0.0.1", 4100), Identity.ephemeral().peer_id
TOKEN = JoinToken(((HERE, PEER),))
EDITORS = {
    "final newline": lambda text: f"{text}\n".encode(),
    "no final newline": lambda text: text.rstrip("\n").encode(),
    "CRLF": lambda text: f"{text}\n".replace("\n", "\r\n").encode(),
    "BOM": lambda text: text.encode("utf-8-sig"),
    "PowerShell": lambda text: f"{text}\n".replace("\n", "\r\n").encode("utf-16"),
}


@pytest.fixture(params=EDITORS)
def save_again(request, tmp_path):
    def save():
        for path in filter(os.path.isfile, tmp_path.rglob("*")):
            path.write_bytes(EDITORS[request.param](path.read_bytes().decode()))

    return save


@pytest.mark.parametrize("model", ["smollm2", "C:\\Modelle\\viel größer.gguf", None])
def test_the_last_swarm_keeps_its_token_and_model(tmp_path, save_again, model):
    LastSwarm(tmp_path).keep(TOKEN, model)
    save_again()
    assert (LastSwarm(tmp_path).read(), LastSwarm(tmp_path).seeds(()).model) == (TOKEN, model)


def test_the_key_pins_and_bans_survive_an_editor(tmp_path, save_again):
    own = Identity.load_or_create(tmp_path).peer_id
    KnownPeers(tmp_path).pin(HERE, PEER)
    BannedPeers(tmp_path).ban(PEER, "wrong verdicts")
    save_again()
    assert Identity.load_or_create(tmp_path).peer_id == own
    assert KnownPeers(tmp_path).get(HERE) == PEER
    assert BannedPeers(tmp_path).reason(PEER) == "wrong verdicts"


@pytest.mark.skipif(os.name != "posix", reason="only there are paths bytes")
def test_a_model_path_that_is_not_utf8_round_trips(tmp_path):
    model = os.fsdecode(b"/models/gr\xf6\xdfer")
    LastSwarm(tmp_path).keep(TOKEN, model)
    assert LastSwarm(tmp_path).seeds(()).model == model


def test_the_revision_stays_pinned(tmp_path, save_again):
    write_pin(tmp_path, "owner/model", "a" * 40)
    save_again()
    assert read_pin(tmp_path, "owner/model") == "a" * 40
