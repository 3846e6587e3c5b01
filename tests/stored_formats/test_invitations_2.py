"""Invitations of version 2, and the file of a founder that waits for its members.

The founder of `invitations_5de97c0c` was restored with one more peer, invited ann to serve and bob to use, and made a backup.
"""

import json
from pathlib import Path

import pytest

from dsd_core.network import private_file
from dsd_core.network.access.control import DIRECTORY, AccessControl, Right
from dsd_core.network.access.founder import founders_key
from dsd_core.network.access.revocations import Revocations
from dsd_core.network.identity import Identity
from dsd_core.network.seeds import Seeds
from dsd_launcher.backup import read_backup
from tests.stored_formats.test_invitations_5de97c0c import SHARED

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("invitations_2")
ANN, BOB = (Seeds.parse([code]) for code in json.loads((FROZEN / "codes.json").read_text()).values())


def test_a_backup_holds_invitations_of_both_versions():
    invitations = [entry.invitation for entry in read_backup(FROZEN / "backup.json").invitations]
    assert [each.grant.came_with_secret for each in invitations] == [True, False, True, False, False]
    assert invitations[3:] == [ANN.invitation, BOB.invitation]


def test_an_invitation_to_serve_verifies_the_shared_code_without_its_secret():
    caller, server = Identity.ephemeral().peer_id, Identity.ephemeral().peer_id
    access = AccessControl(server, ANN.secret, ANN.invitation)
    assert (ANN.secret, access.own_objection(Right.SERVE)) == (None, "")
    for seeds in (SHARED, BOB):
        metadata = AccessControl(caller, seeds.secret, seeds.invitation).metadata_for(server)
        access.require_caller(caller, dict(metadata), Right.USE)


def test_a_waiting_founder_still_awaits_the_peer_of_its_backup(tmp_path):
    read_backup(FROZEN / "backup.json").write_node(tmp_path)
    [frozen] = FROZEN.glob("*.awaited")
    private_file.replace(tmp_path / DIRECTORY / frozen.name, frozen.read_bytes())
    roll_call = AccessControl.of_founder(*founders_key(tmp_path, SHARED.secret), SHARED.secret, tmp_path).roll_call
    peers = Identity.ephemeral().peer_id, frozen.read_text().split()[-1]
    answers = [roll_call.is_enough_with(peer, ANN.invitation.grant, Revocations()) for peer in peers]
    assert (roll_call.is_waiting, answers) == (True, [False, True])

    private_file.replace(tmp_path / DIRECTORY / frozen.name, frozen.read_bytes().replace(b"awaited-1", b"awaited-2"))
    roll_call.load()
    assert (roll_call.is_waiting, roll_call.is_enough_with(peers[1], ANN.invitation.grant, Revocations())) == (True, False)
