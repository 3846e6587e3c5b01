"""`--trust` takes the founder's name as it is shown, and no other machine gains trust by taking that name."""

import pytest

from dsd_client.swarm.peers.exclusions import Exclusions, parse_trusted
from dsd_core.membership.names import distinct_names, with_id
from dsd_core.membership.record import MachineInfo
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.invitation import Invitation
from dsd_core.network.access.voucher import vouch_for
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.identity import Identity
from tests.core.membership.conftest import record_of
from tests.core.network.trust.test_invitations import FOUNDER, GUEST, PROOF


@pytest.mark.parametrize("name", ["north", "North-PC", "Living room", "East's PC", "Zoë", "x" * 40, "east (2)"])
def test_only_the_founder_is_trusted_by_a_name_that_every_machine_claims(name):
    member, sharer, copier, other_founder = (Identity.ephemeral() for _ in range(4))
    own = Invitation.of_founder(FOUNDER, PROOF).credential_for(FOUNDER.peer_id)
    credentials = [
        (FOUNDER, own),
        (member, Invitation.issue(FOUNDER, PROOF, "east", may_serve=True).credential_for(member.peer_id)),
        (sharer, b""),
        (copier, own),
        (other_founder, Invitation.of_founder(other_founder, PROOF).credential_for(other_founder.peer_id)),
    ]
    records = {key.peer_id: record_of(key, credential=credential, machine=MachineInfo(name)) for key, credential in credentials}
    access = AccessControl(Identity.ephemeral().peer_id, None, GUEST)

    def trusted(entry):
        excluded = Exclusions(BannedPeers(None), access, records.get, parse_trusted([entry], has_names=True))
        return {peer for peer in records if peer not in excluded}

    alone, among_copies = distinct_names({FOUNDER.peer_id: name}), distinct_names(dict.fromkeys(records, name))
    for shown in (alone[FOUNDER.peer_id], among_copies[FOUNDER.peer_id], "founder"):
        assert trusted(shown) == {FOUNDER.peer_id}
        assert trusted(f"{shown.upper()}, east") == {FOUNDER.peer_id, member.peer_id}
    assert trusted(among_copies[member.peer_id]) == set()
    del records[FOUNDER.peer_id]
    assert trusted(alone[FOUNDER.peer_id]) == set()


def test_trust_in_a_node_covers_the_second_node_that_it_vouches_for():
    second, copier, member, members_second = (Identity.ephemeral() for _ in range(4))
    own, voucher = Invitation.of_founder(FOUNDER, PROOF), vouch_for(second.peer_id, FOUNDER)
    marks = [
        (second, own.credential_for(second.peer_id), voucher),
        (copier, b"", voucher),
        (members_second, b"", vouch_for(members_second.peer_id, member)),
    ]
    records = {
        key.peer_id: record_of(key, swarm=b"private", credential=credential, machine=MachineInfo("north", voucher=voucher))
        for key, credential, voucher in marks
    }
    access = AccessControl(Identity.ephemeral().peer_id, None, GUEST)

    def trusted(entry):
        excluded = Exclusions(BannedPeers(None), access, records.get, parse_trusted([entry], has_names=True))
        return {peer for peer in records if peer not in excluded}

    for entry in ("founder", "north", with_id("north", FOUNDER.peer_id), FOUNDER.peer_id):
        assert trusted(entry) == {second.peer_id}
    assert trusted(member.peer_id) == {members_second.peer_id}
