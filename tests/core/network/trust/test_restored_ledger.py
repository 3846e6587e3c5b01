"""A restored founder revokes what its backup lacks, and undoes no revocation."""

import pytest

from dsd_core.membership.ids import handle_of
from dsd_core.network import private_file
from dsd_core.network.access.control import AccessControl, Right
from dsd_core.network.access.founder import RESTORED_FILE
from dsd_core.network.access.invitation import Invitation
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.identity import Identity
from tests.core.network.trust.test_invitations import CODE, FOUNDER, GUEST, HOST, PROOF, SERVER, refusal, revoking


@pytest.fixture
def lost(tmp_path):
    return Ledger(tmp_path / "lost", FOUNDER, PROOF, CODE.secret)


@pytest.fixture
def restored(tmp_path):
    private_file.create(tmp_path / "restored" / RESTORED_FILE, PROOF.hex().encode())
    return Ledger(tmp_path / "restored", FOUNDER, PROOF, CODE.secret)


def test_unknown_invitations_are_revoked_by_their_keys(lost, restored):
    given = [lost.invite("ann", may_serve=False)]
    lost.revoke(["ann"])
    given += [lost.invite("ann", may_serve=False), lost.invite("ann", may_serve=True)]
    restored.revoke(["ann"])
    assert len({handle_of(each.grant.key) for each in given} & restored.access.revocations.invitations) == 3
    assert lost.invite("bob", may_serve=True).grant not in restored.access.revocations


def test_a_revoked_name_can_be_invited_and_revoked_again(restored):
    restored.revoke(["ann"])
    for may_serve in (True, False, True):
        again = restored.invite("ann", may_serve=may_serve)
        assert again.grant not in restored.access.revocations
        restored.revoke(["ann"])
        assert again.grant in restored.access.revocations


def test_a_member_keeps_a_later_list_until_the_restored_founder_has_merged_it(lost, restored):
    ann, bob = (lost.invite(name, may_serve=True).grant for name in ("ann", "bob"))
    lost.revoke(["ann"], shared_code=True)
    member = AccessControl(SERVER.peer_id, CODE.secret)
    member.learn(lost.access.signed_revocations)
    restored.revoke(["bob"])
    assert not member.learn(restored.access.signed_revocations)
    assert restored.access.learn(member.signed_revocations)
    assert member.learn(restored.access.signed_revocations)
    assert (ann in member.revocations, bob in member.revocations, member.revocations.is_code_retired) == (True, True, True)


@pytest.mark.parametrize("sequence", [4, 5, 6])
def test_the_founder_merges_a_list_once_whatever_its_number(lost, sequence):
    lost.access.learn(revoking(HOST, sequence=5))
    assert [lost.access.learn(revoking(GUEST, sequence=sequence)) for _ in range(2)] == [True, False]
    assert lost.access.signed_revocations == revoking(HOST, GUEST, sequence=max(5, sequence) + 1)


def test_a_restored_founder_admits_only_its_own_programs_until_its_wait_has_ended(restored, tmp_path):
    restored.add_from_backup([], b"", [])
    after_restart = AccessControl.of_founder(FOUNDER, PROOF, CODE.secret, tmp_path / "restored")
    assert "run `dsd admit`" in refusal(after_restart, Right.USE, invitation=GUEST)
    assert refusal(after_restart, Right.LEARN, invitation=GUEST) == ""
    assert refusal(after_restart, Right.SERVE, invitation=Invitation.of_founder(FOUNDER, PROOF)) == ""
    restored.access.roll_call.end()
    after_restart.roll_call.load()
    assert refusal(after_restart, Right.USE, invitation=GUEST) == ""


@pytest.mark.parametrize(
    ("answers", "has_news", "ends"),
    [
        (["shared"], False, True),
        (["ann"], False, False),
        (["ann"], True, True),
        (["ann", "ann's other"], False, False),
        (["ann", "cy"], False, True),
        (["ann", "guest"], False, False),
        (["revoked"], True, False),
        (["founder's second"], True, False),
    ],
)
def test_one_invited_persons_word_ends_the_wait_only_with_news_while_other_peers_are_silent(restored, answers, has_news, ends):
    ann, cy = (restored.invite(name, may_serve=True) for name in ("ann", "cy"))
    invitations = {"shared": None, "ann": ann, "ann's other": ann, "cy": cy, "guest": GUEST, "revoked": HOST}
    invitations["founder's second"] = Invitation.of_founder(FOUNDER, PROOF)
    peers = {name: Identity.ephemeral().peer_id for name in invitations}
    restored.add_from_backup([], revoking(HOST), [peers["ann"], peers["cy"]])
    restored.access.roll_call.has_news = has_news
    proofs = {name: AccessControl(peers[name], CODE.secret, invitations[name]).own_proof for name in answers}
    assert [restored.access.ends_wait(peers[name], proof) for name, proof in proofs.items()][-1] == ends


@pytest.mark.parametrize(("revoked", "ends"), [("guest", False), ("cy", True)])
def test_later_revocations_end_the_wait_only_if_they_leave_nobody_else_to_ask(lost, restored, revoked, ends):
    ann = lost.invite("ann", may_serve=True)
    lost.invite("cy", may_serve=True)
    lost.invite("guest", may_serve=False)
    anns, cys = Identity.ephemeral().peer_id, Identity.ephemeral().peer_id
    restored.add_from_backup(lost.entries(), b"", [anns, cys])
    lost.revoke([revoked])
    restored.access.roll_call.has_news = restored.access.learn(lost.access.signed_revocations)
    assert restored.access.ends_wait(anns, ann.credential_for(anns)) == ends
