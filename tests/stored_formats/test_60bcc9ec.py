"""A founder's home as 0.5.0 wrote it, and the first format of its backup. The keys are of a swarm that ran only for this.

East and guest were invited, guest and the shared code were revoked, the home was copied, and then south was invited.
"""

import hashlib
import json
import shutil
from pathlib import Path

import pytest

from dsd_core.network import private_file
from dsd_core.network.access.founder import founders_key, verified_order
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.seeds import Seeds
from dsd_engine.weights.retention.in_use import unused_spans
from dsd_launcher.backup import read_backup
from dsd_launcher.home import Home
from dsd_launcher.pairing import read_pairing
from dsd_node.serving_history import read_stored_spans
from dsd_node.switching.order_book import read_order

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("60bcc9ec")
EAST, GUEST, SOUTH = (Seeds.parse([code]) for code in json.loads((FROZEN / "codes.json").read_text()).values())
SPAN_FOLDER = "11db8428286cd6f85c27014b9e9be846a4327858c971c6c6e3b338262515ec82-c0ba6b517ca769623db7e3aa66f39536"
BACKUPS = {"node": FROZEN / "home" / "node", "home": FROZEN / "home", "file": FROZEN.with_name("version_1") / "backup.json"}


@pytest.fixture
def home(tmp_path):
    for path in sorted(filter(Path.is_file, (FROZEN / "home").rglob("*")), key=lambda path: len(path.parts)):
        private_file.replace(tmp_path / path.relative_to(FROZEN), path.read_bytes())
    return Home(tmp_path / "home")


def ledger_in(node_dir):
    return Ledger(node_dir, *founders_key(node_dir, EAST.secret), EAST.secret)


def revoked_names(ledger):
    return [each.invitation.grant.name for each in (EAST, GUEST, SOUTH) if each.invitation.grant in ledger.access.revocations]


def test_invitations_and_revocations_still_hold(home):
    ledger = ledger_in(home.node_dir)
    assert [entry.invitation for entry in ledger.entries()] == [EAST.invitation, GUEST.invitation]
    assert (revoked_names(ledger), ledger.access.revocations.is_code_retired) == (["guest"], True)


@pytest.mark.parametrize("source", BACKUPS.values(), ids=BACKUPS)
def test_a_backup_restores_a_founder_that_revokes_a_later_invitation(source, tmp_path):
    backup = read_backup(source)
    backup.write_node(tmp_path)
    assert backup.code.encode() == "59Q8M-YT2V4-JA879-RMT12F"
    assert verified_order(read_order(tmp_path), EAST.secret).current.name == "dsd-embedded:F16"
    ledger = ledger_in(tmp_path)
    assert ledger.invite("east", may_serve=True).grant == EAST.invitation.grant
    ledger.revoke(["south"])
    assert (revoked_names(ledger), ledger.access.revocations.is_code_retired) == (["guest", "south"], True)
    # Another derivation of keys or handles would miss the invitations that have been given.
    assert ledger.invite("south", may_serve=True).grant.key == "xey7oeoyaxn2tdlww4xupmq26cpowhvfbuiivusj24kvudiz37ia"
    assert hashlib.sha256(b"".join(sorted(ledger.access.revocations.invitations))).hexdigest()[:16] == "e264a4ae72e3125c"


def test_a_paired_phone_keeps_its_key_and_port(home):
    pairing = read_pairing(home)
    assert (pairing.key, pairing.port) == ("xJqbygqEVVlPGw8sbbvPRsHp", 4280)


def test_a_stored_span_is_found(home, monkeypatch):
    monkeypatch.setattr("os.path.exists", lambda path: SPAN_FOLDER in str(path))
    assert [(span.model.name, span.layers) for span in read_stored_spans(home.node_dir)] == [("dsd-embedded:F16", range(8))]


def test_the_last_served_span_is_not_evicted(tmp_path):
    shutil.copytree(FROZEN / "last-served", tmp_path / "last-served")
    for name in ("0-8.lock", "0-4.lock"):
        private_file.create(tmp_path / "spans" / SPAN_FOLDER / name, b"")
    assert [lock.stem for lock, _ in unused_spans(tmp_path / "spans")] == ["0-4"]
