"""The invitations and the backup of 0.13.0. The keys are of a swarm that was created only for this.

East and south were invited to serve, and west to use the swarm. South was revoked, and then the backup was made.
"""

import asyncio
import json
from pathlib import Path

import pytest

from dsd_core.network.access.control import AccessControl, Right
from dsd_core.network.access.founder import founders_key, verified_order
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.identity import Identity
from dsd_core.network.seeds import Seeds
from dsd_launcher.backup import read_backup
from dsd_node.commands.invitations import Invitations
from dsd_node.switching.order_book import read_order

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("invitations_5de97c0c")
SHARED, EAST, WEST, SOUTH = (Seeds.parse([code]) for code in json.loads((FROZEN / "codes.json").read_text()).values())


@pytest.fixture
def ledger(tmp_path):
    read_backup(FROZEN / "backup.json").write_node(tmp_path)
    return Ledger(tmp_path, *founders_key(tmp_path, SHARED.secret), SHARED.secret)


def test_the_backup_restores_the_invitations_the_revocation_and_the_order(ledger, tmp_path):
    assert [entry.invitation for entry in ledger.entries()] == [each.invitation for each in (EAST, WEST, SOUTH)]
    assert [each.invitation.grant in ledger.access.revocations for each in (EAST, WEST, SOUTH)] == [False, False, True]
    assert verified_order(read_order(tmp_path), SHARED.secret).current.name == "dsd-embedded:F16"


@pytest.mark.parametrize(("seeds", "right"), [(SHARED, Right.SERVE), (EAST, Right.SERVE), (WEST, Right.USE)])
def test_each_code_still_admits_its_holder(seeds, right):
    caller, server = Identity.ephemeral().peer_id, Identity.ephemeral().peer_id
    access = AccessControl(caller, seeds.secret, seeds.invitation)
    assert access.own_objection(right) == ""
    metadata = dict(access.metadata_for(server))
    for servers in (SHARED, EAST):
        AccessControl(server, servers.secret, servers.invitation).require_caller(caller, metadata, right)


async def test_revoke_names_the_invitations_that_hold_the_shared_secret_until_that_is_retired(ledger, tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_node.commands.saved_peers.reachable_seeds", lambda *_: asyncio.sleep(0, []))
    invitations = Invitations(tmp_path)
    invitations.issue("new", may_serve=True)
    assert (await invitations.withdraw(["new", "west"], shared_code=False))[1:] == [
        "the revoked invitation of south holds the shared secret, with which they can return until you run "
        "`dsd revoke --shared`",
        "the invitation of east still holds the shared secret, so revoking it will need `dsd revoke --shared` too",
    ]
    assert (await invitations.withdraw(["east"], shared_code=True))[1:] == []
