"""Files that the code of commit 4ee3588 wrote. They are never written anew, and the secret in them protects nothing."""

from pathlib import Path

import pytest

from dsd_client.cli.terminal.keyboard import _file_history
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_core.network import private_file
from dsd_core.network.banned_peers import BannedPeers, StruckPeers
from dsd_core.speculation.drafting.cache_file import from_bytes
from dsd_node.serving_history import read_pin
from tests.core.speculation.drafting.test_cache_file import saved_cache
from tests.stored_formats.test_0d49802 import NAME, PEER

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("earlier")


@pytest.fixture
def directory(tmp_path):
    for path in FROZEN.rglob("*"):
        if path.is_file():
            private_file.replace(tmp_path / "data" / path.relative_to(FROZEN), path.read_bytes())
    (tmp_path / "data").chmod(0o700)
    return tmp_path / "data"


def test_the_context_secret_still_gives_the_same_cache_tag(directory):
    tag = PrefixIndex.load(directory).of("mia").tag(PEER)
    assert tag.hex() == "72738d58be0b870c8a4fea9e34ff5d8e8eaa70a0599170f3dcc268844258d7c3"


def test_the_pinned_revision_is_read(directory):
    assert read_pin(directory, NAME) == "1f" * 20


def test_a_draft_cache_file_opens():
    assert list(from_bytes((FROZEN / "draft.memory").read_bytes(), "ours", 500, "it")) == list(saved_cache(500)[0])


def test_bans_strikes_and_the_input_history_are_kept(directory):
    assert (BannedPeers(directory).reason(PEER), StruckPeers(directory).count(PEER)) == ("wrong verdicts", 2)
    assert list(_file_history(directory).load_history_strings()) == ["Why is the sea\nsalty?"]
