"""An invited node verifies the holders of the shared code without having it, so a revoked person has no way back."""

import random
from dataclasses import replace

import pytest

from dsd_core.errors import UsageError
from dsd_core.network.access.control import AccessControl, Right
from dsd_core.network.access.invitation import Invitation
from dsd_core.network.access.ledger import Ledger, LedgerEntry
from dsd_core.network.access.swarm_secret import code_key, code_signature
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.mdns import announcement, member_in
from dsd_core.network.seeds import Seeds
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.wire.records import record_from_wire, record_to_wire
from tests.core.membership.conftest import record_of
from tests.core.network.test_mdns import ADDRESSES
from tests.core.network.trust.test_invitations import CALLER, CODE, FOUNDER, HOST, PROOF, SERVER, SWARM, refusal, revoking

CODE_KEY = code_key(CODE.secret).peer_id
MEMBER, GUEST = (
    Invitation.issue(FOUNDER, PROOF, name, may_serve=may_serve, code_key=CODE_KEY)
    for name, may_serve in (("é" * 32, True), ("guest", False))
)


@pytest.fixture
def invited():
    return AccessControl(SERVER.peer_id, None, MEMBER)


def test_an_invited_node_admits_the_shared_code_and_invitations_of_both_versions(invited):
    assert invited.own_objection(Right.SERVE) == ""
    assert refusal(invited, Right.SERVE, CODE.secret) == refusal(invited, Right.SERVE, CODE.secret, HOST) == ""
    assert refusal(invited, Right.USE, invitation=GUEST) == ""
    for secret, shown_by in ((None, CALLER), (JoinCode.generate().secret, CALLER), (CODE.secret, Identity.ephemeral())):
        assert refusal(invited, Right.USE, secret, shown_by=shown_by).startswith("this swarm is private")
    invited.learn(revoking(shared=True))
    assert "retired" in refusal(invited, Right.USE, CODE.secret)


@pytest.mark.parametrize(
    ("secret", "invitation"), [(CODE.secret, None), (None, MEMBER), (None, GUEST)], ids=["code", "member", "guest"]
)
def test_a_record_without_a_credential_needs_its_own_code_signature(secret, invitation):
    access = AccessControl(SERVER.peer_id, secret, invitation)
    signed = record_of(CALLER, code_signature=code_signature(CODE.secret, CALLER.peer_id))
    assert access.admits_node(record_from_wire(record_to_wire(signed)))
    assert not access.admits_node(record_of(CALLER))
    assert not access.admits_node(record_of(FOUNDER, code_signature=signed.code_signature))
    assert access.admits_node(replace(record_of(CALLER), protocol=PROTOCOL_VERSION - 1)), "it is only named, to be upgraded"


def test_invited_nodes_and_holders_of_the_code_find_each_other_on_the_lan_but_no_guest():
    shared, member, guest = Seeds((), SWARM, CODE.secret), *(Seeds((), SWARM, invitation=each) for each in (MEMBER, GUEST))
    for own in (shared, member, guest):
        info = announcement(CALLER.peer_id, ADDRESSES, own)
        assert [bool(member_in(info, seeds)) for seeds in (shared, member, guest)] == [own is not guest] * 3


def test_inviting_an_earlier_member_again_gives_the_same_key_without_the_secret_and_remembers_that_it_had_it(tmp_path):
    ledger = Ledger(tmp_path, FOUNDER, PROOF, CODE.secret)
    ledger._write([LedgerEntry(HOST, 0)])
    again = Invitation.decode(ledger.invite("host", may_serve=True).encode()).grant
    assert (again.key, again.code_key, again.came_with_secret) == (HOST.grant.key, CODE_KEY, False)
    assert [entry.invitation.grant.came_with_secret for entry in ledger.entries()] == [True]
    ledger.revoke(["host"])
    assert again in ledger.access.revocations


def test_an_altered_or_shortened_invitation_is_refused():
    draw, content = random.Random(0), MEMBER.encode()
    assert Invitation.decode(content).grant.code_key == CODE_KEY
    for _ in range(200):
        altered = bytearray(content)
        altered[draw.randrange(32, len(content))] ^= 1 << draw.randrange(8)
        for damaged in (bytes(altered), content[: draw.randrange(32, len(content))]):
            with pytest.raises(UsageError):
                Invitation.decode(damaged)
