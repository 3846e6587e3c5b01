"""Per-peer quotas: each peer gets at most a share, unknown peers get less, and released capacity is reusable."""

from collections import Counter

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from dsd_core.errors import OutOfCapacity, UsageError
from dsd_core.membership.ids import PeerId
from dsd_node.limits.quotas import MAX_KNOWN_PEERS, Limits, Quotas, QuotaShare
from dsd_node.limits.retry_hints import RETRY_SECONDS

ALICE, BOB = PeerId("alice"), PeerId("bob")
LIMITS = Limits(kv_bytes=8000, sessions=16, calls=32)


def refusal(quotas: Quotas, peer: PeerId, nbytes: int = 1) -> OutOfCapacity:
    with pytest.raises(OutOfCapacity) as caught:
        quotas.open_session(b"refused", peer, nbytes)
    assert b"refused" not in quotas
    return caught.value


def open_many(quotas: Quotas, peer: PeerId, count: int, nbytes: int = 1) -> None:
    for number in range(count):
        quotas.open_session(f"{peer} {number}".encode(), peer, nbytes)


def test_a_known_peer_may_hold_a_quarter_of_the_memory() -> None:
    quotas = Quotas(LIMITS)
    quotas.mark_known(ALICE)
    quotas.open_session(b"a", ALICE, 2000)
    assert refusal(quotas, ALICE).retry_after == RETRY_SECONDS
    quotas.close_session(b"a")
    quotas.open_session(b"a", ALICE, 2000)


def test_an_unknown_peer_may_hold_an_eighth_of_the_memory() -> None:
    quotas = Quotas(LIMITS)
    quotas.open_session(b"a", ALICE, 1000)
    assert refusal(quotas, ALICE).retry_after == RETRY_SECONDS


def test_a_request_that_can_never_fit_gets_no_retry_hint() -> None:
    error = refusal(Quotas(LIMITS), ALICE, 1001)
    assert error.retry_after is None
    assert "1000 bytes" in str(error)


def test_session_count_is_limited_per_peer_and_higher_for_known_peers() -> None:
    quotas = Quotas(LIMITS)
    open_many(quotas, ALICE, 2)
    assert "sessions" in str(refusal(quotas, ALICE))
    quotas.mark_known(ALICE)
    quotas.open_session(b"third", ALICE, 1)


def test_unknown_peers_together_leave_a_quarter_for_known_peers() -> None:
    quotas = Quotas(LIMITS)
    for number in range(6):
        quotas.open_session(bytes([number]), PeerId(f"stranger {number}"), 1000)
    assert "unknown peers hold" in str(refusal(quotas, ALICE))
    quotas.mark_known(ALICE)
    quotas.open_session(b"a", ALICE, 2000)


def test_a_full_node_refuses_known_peers_too() -> None:
    quotas = Quotas(LIMITS)
    for name in "abcd":
        quotas.mark_known(PeerId(name))
        quotas.open_session(name.encode(), PeerId(name), 2000)
    quotas.mark_known(BOB)
    assert "allocated 8000 of 8000" in str(refusal(quotas, BOB))


def test_a_session_opened_while_unknown_is_released_to_the_unknown_peers_quota() -> None:
    quotas = Quotas(LIMITS)
    for number in range(6):
        quotas.open_session(bytes([number]), PeerId(f"stranger {number}"), 1000)
    quotas.mark_known(PeerId("stranger 0"))
    quotas.close_session(bytes([0]))
    quotas.open_session(b"a", ALICE, 1000)
    refusal(quotas, BOB)


def test_concurrent_calls_are_limited_per_peer() -> None:
    quotas = Quotas(LIMITS)
    claims = [quotas.begin_call(ALICE, streams=True) for _ in range(4)]
    with pytest.raises(OutOfCapacity):
        quotas.begin_call(ALICE, streams=True)
    quotas.begin_call(BOB, streams=True)
    quotas.end_call(claims[0])
    quotas.begin_call(ALICE, streams=True)


def test_an_exhausted_stream_quota_does_not_block_unary_calls() -> None:
    """Gossip uses unary calls."""
    quotas = Quotas(LIMITS)
    for number in range(24):
        quotas.begin_call(PeerId(f"stranger {number % 6}"), streams=True)
    with pytest.raises(OutOfCapacity, match="unknown peers hold"):
        quotas.begin_call(ALICE, streams=True)
    quotas.begin_call(ALICE, streams=False)


def test_the_oldest_known_peer_is_forgotten_at_the_limit() -> None:
    quotas = Quotas(LIMITS)
    quotas.mark_known(ALICE)
    for number in range(MAX_KNOWN_PEERS):
        quotas.mark_known(PeerId(str(number)))
    assert refusal(quotas, ALICE, 2000).retry_after is None


@pytest.mark.parametrize("share", [0.0, -1.0, 1.1, float("nan")])
def test_an_invalid_peer_share_is_refused(share: float) -> None:
    with pytest.raises(UsageError, match="share"):
        Limits(1, peer_share=share)


def test_a_growing_session_may_have_a_limit_above_the_peer_share() -> None:
    quotas = Quotas(LIMITS)
    quotas.open_session(b"a", ALICE, 100, 5000)
    quotas.open_session(b"b", ALICE, 100, 5000)
    assert quotas.free_bytes == 7800
    assert refusal(quotas, ALICE).retry_after == RETRY_SECONDS, "of sessions it may only have two"


def test_a_session_waiting_to_grow_resumes_when_another_closes() -> None:
    quotas = Quotas(LIMITS)
    quotas.open_session(b"a", ALICE, 100, 5000)
    quotas.open_session(b"b", BOB, 100, 5000)
    assert quotas.budget.grow(b"a", 4000)
    assert not quotas.budget.grow(b"b", 5000)
    assert quotas.to_preempt([b"a"]) == [b"a"]
    quotas.close_session(b"a")
    assert quotas.free_bytes == 3000


PEERS = st.sampled_from([PeerId(name) for name in "abcdefgh"])


class Books(RuleBasedStateMachine):
    """Against what is written down beside: whatever is opened, closed and remembered, the promises hold."""

    def __init__(self) -> None:
        super().__init__()
        self.quotas = Quotas(LIMITS)
        self.open: dict[bytes, tuple[PeerId, int, bool]] = {}
        self.known: set[PeerId] = set()
        self.calls: list[QuotaShare] = []
        self.next_id = 0

    @rule(peer=PEERS, nbytes=st.integers(1, 2500))
    def open_session(self, peer: PeerId, nbytes: int) -> None:
        self.next_id += 1
        session_id = str(self.next_id).encode()
        try:
            self.quotas.open_session(session_id, peer, nbytes)
        except OutOfCapacity:
            return
        self.open[session_id] = peer, nbytes, peer not in self.known

    @precondition(lambda self: self.open)
    @rule(data=st.data())
    def close_session(self, data: st.DataObject) -> None:
        session_id = data.draw(st.sampled_from(sorted(self.open)))
        self.quotas.close_session(session_id)
        del self.open[session_id]

    @rule(peer=PEERS)
    def remember(self, peer: PeerId) -> None:
        self.quotas.mark_known(peer)
        self.known.add(peer)

    @rule(peer=PEERS)
    def begin_call(self, peer: PeerId) -> None:
        try:
            self.calls.append(self.quotas.begin_call(peer, streams=True))
        except OutOfCapacity:
            held = sum(claim.peer == peer for claim in self.calls)
            assert held >= 4 or len(self.calls) >= 24

    @precondition(lambda self: self.calls)
    @rule()
    def end_call(self) -> None:
        self.quotas.end_call(self.calls.pop())

    @invariant()
    def nobody_holds_more_than_a_share(self) -> None:
        held: Counter[PeerId] = Counter()
        for peer, nbytes, _ in self.open.values():
            held[peer] += nbytes
        assert all(amount <= (2000 if peer in self.known else 1000) for peer, amount in held.items())
        assert sum(nbytes for _, nbytes, stranger in self.open.values() if stranger) <= 6000
        assert held.total() <= 8000
        assert all(count <= 4 for count in Counter(peer for peer, _, _ in self.open.values()).values())

    def teardown(self) -> None:
        """All that is left can be closed, and then everything is there again."""
        for session_id in self.open:
            self.quotas.close_session(session_id)
        for name in "wxyz":
            self.quotas.mark_known(PeerId(name))
            self.quotas.open_session(name.encode(), PeerId(name), 2000)


TestBooks = Books.TestCase
