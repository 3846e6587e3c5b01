"""Only the founder's signature makes an invitation or a revocation, and each gives exactly the rights that it states."""

import random
from dataclasses import replace

import pytest

from dsd_core.address import Address
from dsd_core.errors import NoPeers, Refused, UsageError
from dsd_core.membership.ids import handle_of
from dsd_core.network.access.control import AccessControl, Right
from dsd_core.network.access.founder import create_swarm
from dsd_core.network.access.invitation import Invitation, checked_name, grant_in
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.access.revocations import Revocations, sign_revocations, verified_revocations
from dsd_core.network.access.swarm_secret import code_signature, swarm_id
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_core.wire.records import record_from_wire, record_to_wire
from tests.core.membership.conftest import record_of

FOUNDER, SERVER, CALLER = (Identity.ephemeral() for _ in range(3))
CODE, PROOF = create_swarm(FOUNDER.peer_id, None)
SWARM = swarm_id(CODE.secret)
HOST = Invitation.issue(FOUNDER, PROOF, "host", may_serve=True)
GUEST = Invitation.issue(FOUNDER, PROOF, "guest", may_serve=False)
FORGED = {
    "by a member": Invitation.issue(CALLER, PROOF, "host", may_serve=True),
    "by another swarm's founder": Invitation.issue(CALLER, create_swarm(CALLER.peer_id, None)[1], "host", may_serve=True),
    "for the founder's other swarm": Invitation.issue(FOUNDER, create_swarm(FOUNDER.peer_id, None)[1], "host", may_serve=True),
}


def revoking(*invitations, sequence=1, shared=False, signer=FOUNDER):
    handles = frozenset(handle_of(each.grant.key) for each in invitations)
    return sign_revocations(signer, PROOF, Revocations(sequence, handles, shared))


def refusal(server, right, secret=None, invitation=None, shown_by=CALLER):
    """Return what `server` says to a call, or "" if it admits it."""
    metadata = AccessControl(CALLER.peer_id, secret, invitation).metadata_for(SERVER.peer_id)
    try:
        server.require_caller(shown_by.peer_id, dict(metadata), right)
    except (Refused, NoPeers) as error:
        return str(error)
    return ""


@pytest.fixture
def server():
    return AccessControl(SERVER.peer_id, CODE.secret)


@pytest.fixture
def ledger(tmp_path):
    return Ledger(tmp_path, FOUNDER, PROOF, CODE.secret)


def test_an_invitation_to_use_does_not_admit_a_node(server):
    assert refusal(server, Right.USE, invitation=GUEST) == refusal(server, Right.SERVE, invitation=HOST) == ""
    assert refusal(server, Right.SERVE, invitation=GUEST).startswith("the invitation of guest is for using the swarm, not for")
    assert not server.admits_node(record_of(CALLER, credential=GUEST.credential_for(CALLER.peer_id)))
    hosts = record_of(CALLER, credential=HOST.credential_for(CALLER.peer_id))
    assert server.admits_node(hosts)
    assert record_from_wire(record_to_wire(hosts)) == hosts


@pytest.mark.parametrize("forged", FORGED.values(), ids=FORGED)
def test_an_invitation_that_this_swarms_founder_did_not_sign_admits_nobody(server, forged):
    assert refusal(server, Right.USE, CODE.secret, forged).startswith("this invitation is not from the founder of this swarm")
    assert not server.admits_node(record_of(CALLER, credential=forged.credential_for(CALLER.peer_id)))
    for secret in (CODE.secret, None):
        assert "not from the founder" in AccessControl(CALLER.peer_id, secret, forged).own_objection(Right.SERVE)


def test_a_credential_that_is_copied_from_a_record_is_useless_to_another_key(server):
    assert "not from the founder" in refusal(server, Right.USE, invitation=HOST, shown_by=Identity.ephemeral())


def test_a_revocation_excludes_one_invitation_even_with_the_shared_secret(server):
    assert server.learn(revoking(HOST))
    assert refusal(server, Right.USE, CODE.secret, HOST).startswith("the founder has revoked the invitation of host; ")
    assert refusal(server, Right.LEARN, invitation=HOST) == ""
    assert refusal(server, Right.USE, invitation=GUEST) == refusal(server, Right.SERVE, CODE.secret) == ""


def test_the_shared_code_admits_until_it_is_retired(server):
    assert refusal(server, Right.SERVE, CODE.secret) == ""
    record = record_of(CALLER, code_signature=code_signature(CODE.secret, CALLER.peer_id))
    assert server.admits_node(record)
    assert server.learn(revoking(shared=True))
    assert refusal(server, Right.USE, CODE.secret).startswith("the founder has retired this swarm's shared code; ")
    assert not server.admits_node(record)
    assert refusal(server, Right.SERVE, CODE.secret, HOST) == ""


@pytest.mark.parametrize("member", [(CODE.secret, None), (None, GUEST)], ids=["with the secret", "without it"])
def test_a_forged_or_replayed_list_changes_nothing(member):
    access = AccessControl(SERVER.peer_id, *member)
    assert access.learn(revoking(HOST, sequence=2))
    assert not access.learn(revoking(sequence=1))
    assert not access.learn(revoking(sequence=3, signer=CALLER))
    assert HOST.grant in access.revocations


def test_a_revocation_outlasts_a_restart(ledger, tmp_path):
    invitation = ledger.invite("guest", may_serve=False)
    ledger.revoke(["Guest"])
    assert "revoked" in AccessControl(CALLER.peer_id, CODE.secret, invitation, tmp_path).own_objection(Right.USE)


def test_inviting_again_repeats_a_valid_invitation_and_replaces_a_revoked_one(ledger):
    first = ledger.invite("guest", may_serve=False)
    assert ledger.invite("GUEST", may_serve=False) == first
    promoted = ledger.invite("guest", may_serve=True)
    ledger.revoke(["guest"])
    again = ledger.invite("guest", may_serve=False)
    assert [each.grant in ledger.access.revocations for each in (first, promoted, again)] == [True, True, False]


def test_an_unknown_name_revokes_nobody(ledger):
    ledger.invite("guest", may_serve=False)
    with pytest.raises(UsageError, match="nobody called gust was invited"):
        ledger.revoke(["guest", "gust"], shared_code=True)
    assert ledger.access.revocations == Revocations()


@pytest.mark.parametrize("name", ["", "two words", "a,b", "-x", "x" * 33, "a\n", "\x1b[31m", "founder", "Founder"])
def test_a_name_that_could_mislead_is_refused(ledger, name):
    with pytest.raises(UsageError, match="choose another"):
        ledger.invite(name, may_serve=True)


def test_a_name_may_be_in_any_script():
    assert [checked_name(name) for name in ("Süd-2", "東京")] == ["süd-2", "東京"]


def test_a_token_carries_an_invitation_and_shows_it_in_no_repr():
    token = JoinToken(((Address("203.0.113.1", 4100), FOUNDER.peer_id),), SWARM, None, GUEST)
    seeds = Seeds.parse([token.encode()])
    assert (seeds.invitation, seeds.secret, seeds.may_serve) == (GUEST, None, False)
    assert repr(GUEST.encode()[:32]) not in repr(seeds)
    with pytest.raises(UsageError, match="different invitations"):
        Seeds.parse([token.encode(), replace(token, invitation=HOST).encode()])


def test_no_altered_or_truncated_invitation_credential_or_list_is_accepted():
    chance = random.Random(0)

    def damaged(valid):
        for position in range(len(valid)):
            yield valid[:position]
            yield valid[:position] + bytes([valid[position] ^ 1 << chance.randrange(8)]) + valid[position + 1 :]

    for content in damaged(GUEST.encode()):
        with pytest.raises(UsageError, match=r"^the invitation is [^\n]*$"):
            Invitation.decode(content)
    assert not any(grant_in(each, CALLER.peer_id) for each in damaged(HOST.credential_for(CALLER.peer_id)))
    assert not any(map(verified_revocations, damaged(revoking(HOST, GUEST))))
