"""A client's `disputes.json`, as first written. It is never written anew."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from dsd_client.swarm.peers.disputes import FILE, Disputes
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick
FROZEN = Path(__file__).with_name("disputes")


def restored(data_dir, fingerprint="bb"):
    disputes = Disputes()
    disputes.restore(data_dir, SimpleNamespace(manifest_hash="aa", fingerprint=fingerprint))
    return disputes


def test_the_disputes_about_a_model_open_and_are_written_in_the_same_format(tmp_path):
    private_copy(FROZEN, tmp_path / "client")
    [dispute] = restored(tmp_path / "client").open
    assert (dispute.claimant, dispute.checker, dispute.tolerance_nats) == (("first", "left"), ("first", "right"), 2.0)
    assert "192.0.2.1:4100 (left) and 192.0.2.2:4100 (right)" in str(dispute.error())
    assert restored(tmp_path / "client", fingerprint="of a fine-tune").open == []
    restored(tmp_path / "new").add(dispute)
    assert (tmp_path / "new" / FILE).read_text() == (FROZEN / FILE).read_text()
