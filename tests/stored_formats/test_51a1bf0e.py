"""The files that 0.9.0 wrote for `dsd up --also` and `dsd chat`. The keys are of a swarm that ran only for this.

tests/faults/test_page_documents.py opens `browser.json`.
"""

import json
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from dsd_core.network.access.founder import verified_order
from dsd_core.network.identity import Identity
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_launcher.home import Home
from dsd_node import control, second_node
from dsd_node.sizing import Sizing
from dsd_node.switching.order_book import read_order
from tests.client.chat_store.sample_chats import saved_chats
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("51a1bf0e")
MODEL, SECOND_MODEL = "dsd-embedded:F16", "dsd-embedded-drafter:F16"
SECOND_PEER = "oavkiiutggrg55yvoo2m4sthdknuquqaktskfkkqo6ydhd247zwq"


@pytest.fixture
def home(tmp_path):
    private_copy(FROZEN / "home", tmp_path / "home")
    return Home(tmp_path / "home")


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
    [saved] = saved_chats(home.directory / "client")
    text = "[File: my notes.txt]\nSea.\n[End of file]\n[File: a.pdf]\n[Page 1]\nSand.\n[End of file]\nWhy?"
    assert [document["name"] for document in saved.messages[0]["documents"]] == ["my notes.txt", "a.pdf"]
    assert [message["content"] for message in saved.messages] == [text, " 1"]
