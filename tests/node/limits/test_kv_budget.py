"""Which sessions fit a node's KV cache, and which may grow. test_random_sessions.py shows that all of them finish."""

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.ids import PeerId
from dsd_node.limits.admission import SessionAdmission
from dsd_node.limits.kv_budget import KvBudget
from dsd_node.limits.quotas import Limits, Quotas

pytestmark = pytest.mark.quick

ALICE, BOB, CAROL = (PeerId(name) for name in ("alice", "bob", "carol"))


def shares_of(*sessions: tuple[bytes, PeerId, int, int | None], total: int = 8000) -> KvBudget:
    """With sessions of known peers in it."""
    shares = KvBudget(total, 0.25)
    for session_id, owner, first, most in sessions:
        assert shares.open(session_id, shares.ask(owner, first, most, stranger=False)) is None
    return shares


def test_a_session_grows_into_free_memory_and_waits_if_there_is_none() -> None:
    shares = shares_of((b"a", ALICE, 100, 6500), (b"b", BOB, 100, 6500))
    assert shares.grow(b"b", 1500)
    assert shares.grow(b"a", 6500)
    assert not shares.grow(b"b", 1501)
    assert shares.close(b"a") == [b"b"]
    assert shares.free == 8000 - 1501


def test_waiting_sessions_resume_in_order_of_admission_and_keep_new_ones_out() -> None:
    shares = shares_of((b"a", ALICE, 100, 7000), (b"c", BOB, 500, 2000), (b"b", CAROL, 500, 2000))
    assert shares.grow(b"a", 6500)
    assert not shares.grow(b"b", 1900)
    assert not shares.grow(b"c", 1900)
    assert shares.open(b"d", shares.ask(BOB, 1, 1, stranger=False)) is not None
    assert shares.close(b"a") == [b"c", b"b"]


@pytest.mark.parametrize("stranger", [True, False])
def test_a_large_limit_reserves_nothing(stranger: bool) -> None:
    shares = KvBudget(8000, 0.25)
    assert all(shares.open(bytes([number]), shares.ask(ALICE, 250, 5000, stranger=stranger)) is None for number in range(16))
    assert shares.free == 4000


def test_a_session_of_fixed_size_must_fit_its_peers_share() -> None:
    shares = shares_of((b"a", ALICE, 1500, None))
    assert shares.open(b"b", shares.ask(ALICE, 501, stranger=False)).by_share
    assert shares.open(b"b", shares.ask(ALICE, 501, 501, stranger=False)) is None


def test_growing_sessions_of_unknown_peers_leave_a_quarter_for_known_peers() -> None:
    shares = KvBudget(8000, 0.25)
    for number in range(20):
        shares.open(bytes([number]), shares.ask(PeerId(str(number)), 100, 5250, stranger=True))
    assert shares.grow(bytes([0]), 4100)
    assert shares.open(b"known", shares.ask(ALICE, 1000, 2000, stranger=False)) is None
    assert not shares.grow(bytes([0]), 4101)
    assert shares.grow(b"known", 2000)


@pytest.mark.parametrize(("stranger", "most"), [(True, 5250), (False, 7000)])
def test_a_session_limit_above_the_cap_is_refused_without_a_retry_hint(stranger: bool, most: int) -> None:
    shares = KvBudget(8000, 0.25)
    shares.ask(ALICE, 1, most, stranger=stranger)
    with pytest.raises(OutOfCapacity, match=f"may hold {most} bytes") as caught:
        shares.ask(ALICE, 1, most + 1, stranger=stranger)
    assert caught.value.retry_after is None


def test_idle_sessions_are_preempted_only_if_that_unblocks_a_waiting_session() -> None:
    shares = shares_of((b"a", ALICE, 100, 6000), (b"b", BOB, 900, 1000), (b"c", BOB, 50, 1000), (b"d", CAROL, 500, 2000))
    assert shares.grow(b"a", 6000)
    quiet = [b"c", b"b"]
    assert shares.to_preempt(quiet, b"d") == [], "it does not wait"
    assert not shares.grow(b"d", 1500)
    assert shares.to_preempt(quiet, b"d") == [b"b"]
    assert shares.to_preempt([b"c"], b"d") == [], "that would not be enough"
    assert shares.to_preempt(quiet, b"e", shares.ask(CAROL, 800, 900, stranger=False)) == [b"b"]


def test_a_request_that_may_use_the_whole_cache_waits_until_it_is_alone_and_holds_up_later_ones() -> None:
    admission = SessionAdmission(quotas := Quotas(Limits(is_private=True)))
    quotas.grant(8000, 8000)
    admission.open(b"short", quotas.ask(BOB, 100, 8000))
    whole, later = admission.join(b"whole", ALICE, 8000, 0.0), admission.join(b"later", BOB, 100, 0.0)
    admission.schedule(1.0)
    assert (whole.admitted_at, later.admitted_at) == (None, None)
    admission.close(b"short", 2.0)
    admission.schedule(2.0)
    assert (whole.admitted_at, later.admitted_at, quotas.free_bytes) == (2.0, None, 0)
    admission.open(b"whole", quotas.ask(ALICE, 8000, 8000))
    admission.close(b"whole", 4.0)
    admission.schedule(4.0)
    assert later.admitted_at == 4.0


def test_a_lone_session_grows_into_the_whole_cache() -> None:
    shares = KvBudget(8000, 0.25, 8000)
    asked = shares.ask(ALICE, 100, 8000, stranger=False)
    assert shares.open(b"a", asked) is None
    assert shares.grow(b"a", 8000)


def test_no_peer_share_lets_a_request_exceed_the_planned_context() -> None:
    assert KvBudget(1000, 1.0, 800).max_reservation(stranger=False) == 800
