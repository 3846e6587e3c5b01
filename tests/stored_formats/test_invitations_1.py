"""Invitations, a credential and a founder's files in their first format. The keys are of a swarm that never ran."""

import json
from pathlib import Path

import pytest

from dsd_core.network import private_file
from dsd_core.network.access.founder import founders_key
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.seeds import Seeds

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("invitations")


def test_a_founders_invitations_and_revocations_still_hold(tmp_path):
    for path in filter(Path.is_file, (FROZEN / "founder").rglob("*")):
        private_file.replace(tmp_path / path.relative_to(FROZEN / "founder"), path.read_bytes())
    codes = json.loads((FROZEN / "codes.json").read_text())
    east, guest = Seeds.parse([codes["east"]]), Seeds.parse([codes["guest"]])
    assert [(each.invitation.grant.name, each.may_serve) for each in (east, guest)] == [("east", True), ("guest", False)]

    founder, proof = founders_key(tmp_path, east.secret)
    ledger = Ledger(tmp_path, founder, proof, east.secret)
    assert [entry.invitation for entry in ledger.entries()] == [east.invitation, guest.invitation]
    assert [each.invitation.grant in ledger.access.revocations for each in (east, guest)] == [False, True]
    assert ledger.access.revocations.is_code_retired
    assert ledger.access.grant_of(founder.peer_id, bytes.fromhex(codes["credential"])) == east.invitation.grant
