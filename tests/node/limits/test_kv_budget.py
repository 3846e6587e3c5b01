"""Every admitted session can finish: sessions on pipelines that are short of KV cache, in virtual time.

A session opens with a small reservation at each stage, and grows block by block, one stage after another. Only its caller knows
its final length. All randomness comes from one seed.
"""

import heapq
import itertools
import random
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import REQUEST_SHARE
from dsd_node.limits.admission import SessionAdmission
from dsd_node.limits.kv_budget import UNKNOWN_PEERS_SHARE, KvBudget
from dsd_node.limits.quotas import Limits, Quotas
from tests import scale

pytestmark = pytest.mark.scaled("core")

BLOCK = 64
"""Positions that a session grows by, and the unit of memory here is what a position takes."""
FIRST = 320
"""Positions that a session is opened with: enough for a question and a short answer, so that few have to wait soon."""
TOTAL = 16_000
PATIENCE = 2_500.0
"""Virtual seconds without a block written anywhere, after which nobody will ever write one: no pause is as long."""
DAY = 86_400.0

Steps = Iterator[float | None]
"""What a session does. It yields the seconds until it goes on, or None until it is woken."""


class Stuck(AssertionError):
    """Sessions wait for each other."""


@dataclass(slots=True)
class Caller:
    owner: PeerId
    chain: tuple[int, ...]
    """Its nodes, in order."""
    length: int
    """Positions that it writes in the end."""
    most: int | None
    """That it asks for; None: it reserves its length at once."""
    begins_at: float = 0.0
    clock_ahead: float = 0.0
    pauses_at: int | None = None
    """After so many positions it is between two questions."""
    vanishes_at: int | None = None
    refusals: int = 0
    """In a row, at most."""
    seconds: float | None = None
    """From its beginning to its end."""


@dataclass(slots=True)
class Node:
    shares: KvBudget = field(default_factory=lambda: KvBudget(TOTAL, 0.25))
    taken: dict[bytes, int] = field(default_factory=dict)
    """What each session has been told it may hold."""
    is_wrong: bool = False
    """It orders sessions the other way round."""

    def name(self, session_id: bytes) -> bytes:
        """Under which the node books a session; and the session of that name."""
        return bytes(255 - byte for byte in session_id) if self.is_wrong else session_id


class Swarm:
    def __init__(self, seed: int, nodes: int = 1, known: frozenset[PeerId] = frozenset(), block_seconds: float = 0.1) -> None:
        self.chance = random.Random(seed)
        self.now = 1_000 * DAY
        self.nodes = [Node() for _ in range(nodes)]
        self.known = known
        self.block_seconds = block_seconds
        """What a node takes for a block, at most."""
        self.waits = 0
        self._due: list[tuple[float, int, Steps]] = []
        self._numbers = itertools.count()
        self._current: Steps
        self._waiting: dict[bytes, tuple[Steps, int]] = {}
        """Sessions that wait at a node, and what they wait to hold there."""
        self._quiet: dict[bytes, Caller] = {}
        """Between two questions, first those that have been for longest."""
        self._progress_at = self.now

    def start(self, caller: Caller) -> None:
        self._later(caller.begins_at, self._life(caller))

    def start_endless(self, make: Callable[[], Caller]) -> None:
        """One caller after the other."""
        self._later(0.0, itertools.chain.from_iterable(self._life(make()) for _ in itertools.count()))

    def run(self, until: Callable[[], bool] = lambda: False) -> None:
        """Raises Stuck."""
        while self._due and not until():
            self.now, _, self._current = heapq.heappop(self._due)
            if self.now > self._progress_at + PATIENCE:
                raise Stuck
            seconds = next(self._current, None)
            if seconds is not None:
                self._later(seconds, self._current)
            for node in self.nodes:
                assert sum(node.taken.values()) <= TOTAL
        if not self._due and self._waiting:
            raise Stuck

    @property
    def running(self) -> int:
        """Sessions that are in and need not wait."""
        return len({session_id for node in self.nodes for session_id in node.taken} - set(self._waiting))

    def _later(self, seconds: float, steps: Steps) -> None:
        heapq.heappush(self._due, (self.now + seconds, next(self._numbers), steps))

    def _life(self, caller: Caller) -> Steps:
        began_at, has_paused = self.now, False
        while caller.seconds is None:
            session_id = yield from self._opened(caller)
            for length in itertools.count(0, BLOCK):
                if caller.vanishes_at is not None and length >= caller.vanishes_at:
                    yield 60.0  # until the nodes find out
                    self._close(caller, session_id)
                    return
                if caller.pauses_at is not None and length >= caller.pauses_at and not has_paused:
                    has_paused = True
                    self._quiet[session_id] = caller
                    self._make_way()
                    yield self.chance.uniform(10.0, 1800.0)
                    if self._quiet.pop(session_id, None) is None:
                        break  # A node has closed it, and the next question opens another.
                yield from self._write(caller, session_id, min(length, caller.length))
                if length >= caller.length:
                    self._close(caller, session_id)
                    caller.seconds = self.now - began_at
                    break

    def _opened(self, caller: Caller) -> Generator[float | None, None, bytes]:
        """Come again until all nodes of the chain have let the session in."""
        for refusals in itertools.count():
            caller.refusals = max(caller.refusals, refusals)
            session_id = self._session_id(caller)
            for number in caller.chain:
                yield self.chance.uniform(0.0, 0.1)
                if not self._open(self.nodes[number], caller, session_id):
                    break
            else:
                return session_id
            self._close(caller, session_id)
            yield self.chance.uniform(2.0, 4.0)
        raise AssertionError

    def _session_id(self, caller: Caller) -> bytes:
        if caller.most is None:
            return self.chance.randbytes(16)  # as the first release does
        return int((self.now + caller.clock_ahead) * 1000).to_bytes(6, "big") + self.chance.randbytes(10)

    def _open(self, node: Node, caller: Caller, session_id: bytes) -> bool:
        first = caller.length if caller.most is None else min(FIRST, caller.most)
        asked = node.shares.ask(caller.owner, first, caller.most, stranger=caller.owner not in self.known)
        self._close_quiet(node, node.shares.to_preempt(self._quiet_at(node), node.name(session_id), asked))
        if node.shares.open(node.name(session_id), asked) is not None:
            return False
        node.taken[session_id] = first
        return True

    def _write(self, caller: Caller, session_id: bytes, length: int) -> Steps:
        """The session's next positions, computed by one node after the other."""
        for number in caller.chain:
            yield self.chance.uniform(0.0, self.block_seconds)
            node = self.nodes[number]
            if length <= node.taken[session_id]:
                continue
            if node.shares.grow(node.name(session_id), length):
                node.taken[session_id] = length
            else:
                self.waits += 1
                self._waiting[session_id] = self._current, length
                self._make_way()
                yield None
        self._progress_at = self.now

    def _make_way(self) -> None:
        """Nodes close quiet sessions for those that wait."""
        for node in self.nodes if self._quiet else ():
            for waiting in node.shares.waiting:
                self._close_quiet(node, node.shares.to_preempt(self._quiet_at(node), waiting))

    def _quiet_at(self, node: Node) -> list[bytes]:
        return [node.name(session_id) for session_id in self._quiet if session_id in node.taken]

    def _close_quiet(self, node: Node, names: list[bytes]) -> None:
        for session_id in map(node.name, names):
            self._close(self._quiet.pop(session_id), session_id)

    def _close(self, caller: Caller, session_id: bytes) -> None:
        """At all nodes that have it. Those that waited for its KV cache go on."""
        for node in (self.nodes[number] for number in caller.chain):
            if node.taken.pop(session_id, None) is None:
                continue
            for grown in map(node.name, node.shares.close(node.name(session_id))):
                steps, node.taken[grown] = self._waiting.pop(grown)
                self._later(0.0, steps)


KNOWN = frozenset(PeerId(f"known {number}") for number in range(4))


def a_crowd(seed: int, *, is_one_wrong: bool = False) -> tuple[Swarm, list[Caller]]:
    """Callers of all kinds who come within two minutes, and want several times what four nodes have."""
    swarm = Swarm(seed, nodes=4, known=KNOWN)
    swarm.nodes[0].is_wrong = is_one_wrong
    chance = swarm.chance
    callers = [a_caller(chance) for _ in range(60)]
    for caller in callers:
        swarm.start(caller)
    return swarm, callers


def a_caller(chance: random.Random) -> Caller:
    is_known = chance.random() < 0.4
    owner = chance.choice(sorted(KNOWN)) if is_known else PeerId(f"stranger {chance.randrange(12)}")
    chain = tuple(chance.sample(range(4), chance.randint(1, 4)))
    begins_at = chance.uniform(0.0, 120.0)
    if chance.random() < 0.15:
        return Caller(owner, chain, length=chance.randint(1, 4000 if is_known else 2000), most=None, begins_at=begins_at)
    most = chance.randint(1, int(TOTAL * REQUEST_SHARE * (1.0 if is_known else UNKNOWN_PEERS_SHARE)))
    length = most if chance.random() < 0.3 else chance.randint(1, most)
    return Caller(
        owner,
        chain,
        length,
        most,
        begins_at,
        clock_ahead=chance.choice([0.0] * 6 + [2.0, -2.0, DAY, -900 * DAY]),
        pauses_at=chance.randint(0, length) if chance.random() < 0.2 else None,
        vanishes_at=chance.randint(0, length) if chance.random() < 0.1 else None,
    )


@pytest.mark.sampled("core")
@pytest.mark.parametrize("seed", range(scale.count(8, 100, 3000)))
def test_every_admitted_session_finishes_and_all_memory_is_released(seed: int) -> None:
    swarm, callers = a_crowd(seed)
    swarm.run()
    assert all(caller.seconds is not None for caller in callers if caller.vanishes_at is None)
    assert all(node.shares.free == TOTAL for node in swarm.nodes)
    assert swarm.waits > 0


@pytest.mark.faults("core")
def test_inconsistent_session_order_on_one_node_deadlocks() -> None:
    """This shows that the simulation in the test above can detect a deadlock."""
    with pytest.raises(Stuck):
        a_crowd(0, is_one_wrong=True)[0].run()


@pytest.mark.parametrize("seed", range(scale.count(2, 6, 20)))
def test_a_long_request_finishes_on_a_permanently_overloaded_node(seed: int) -> None:
    swarm = Swarm(seed)
    for number in range(40):
        owner = PeerId(f"stranger {number}")
        swarm.start_endless(lambda owner=owner: Caller(owner, (0,), swarm.chance.randint(100, 4000), most=8000))
    caller = Caller(PeerId("patient"), (0,), length=6000, most=8000, begins_at=30.0)
    swarm.start(caller)
    swarm.run(until=lambda: caller.seconds is not None or swarm.now > 1_000 * DAY + 3600.0)
    assert caller.seconds is not None


@pytest.mark.parametrize("peers", [1, 30])
@pytest.mark.parametrize("known", [False, True])
def test_large_unused_token_limits_still_allow_eight_concurrent_sessions(peers: int, known: bool) -> None:
    owners = [PeerId(f"peer {number % peers}") for number in range(30)]
    swarm = Swarm(0, known=frozenset(owners if known else ()), block_seconds=4.0)
    callers = [Caller(owner, (0,), length=250, most=8_050) for owner in owners]
    for caller in callers:
        swarm.start(caller)
    at_once: list[int] = []
    swarm.run(until=lambda: at_once.append(swarm.running))
    assert all(caller.seconds is not None for caller in callers)
    assert max(at_once) >= 8


ALICE, BOB, CAROL = (PeerId(name) for name in ("alice", "bob", "carol"))


def shares_of(*sessions: tuple[bytes, PeerId, int, int | None], total: int = 8000) -> KvBudget:
    """With sessions of known peers in it."""
    shares = KvBudget(total, 0.25)
    for session_id, owner, first, most in sessions:
        assert shares.open(session_id, shares.ask(owner, first, most, stranger=False)) is None
    return shares


def test_the_oldest_session_can_always_grow_to_its_limit() -> None:
    shares = shares_of((b"a", ALICE, 100, 6500), (b"b", BOB, 100, 6500))
    assert shares.grow(b"b", 1500)
    assert not shares.grow(b"b", 1501)
    assert shares.grow(b"a", 6500)
    assert shares.close(b"a") == [b"b"]
    assert shares.free == 8000 - 1501


def test_waiting_sessions_resume_in_priority_order() -> None:
    shares = shares_of((b"a", ALICE, 100, 7000), (b"c", BOB, 500, 2000), (b"b", CAROL, 500, 2000))
    assert not shares.grow(b"c", 1900)
    assert not shares.grow(b"b", 1900)
    assert shares.waiting == [b"b", b"c"]
    assert shares.close(b"a") == [b"b", b"c"]


def test_a_session_grows_past_its_share_into_unclaimed_memory() -> None:
    shares = shares_of((b"a", ALICE, 100, 4000), (b"b", BOB, 100, 4000))
    assert shares.grow(b"b", 3000), "an eighth of the node is left beside what both were promised"
    assert not shares.grow(b"b", 3001)
    assert shares.open(b"c", shares.ask(CAROL, 1000, 4000, stranger=False)) is None
    assert shares.grow(b"a", 4000)


def test_growing_sessions_of_unknown_peers_leave_a_quarter_for_known_peers() -> None:
    shares = KvBudget(8000, 0.25)
    for number in range(20):
        shares.open(bytes([number]), shares.ask(PeerId(str(number)), 100, 5250, stranger=True))
    assert shares.grow(bytes([0]), 5250)
    assert shares.free >= 2000
    assert shares.open(b"known", shares.ask(ALICE, 2000, 2000, stranger=False)) is None


@pytest.mark.parametrize(("stranger", "most"), [(True, 5250), (False, 7000)])
def test_a_session_limit_above_the_cap_is_refused_without_a_retry_hint(stranger: bool, most: int) -> None:
    shares = KvBudget(8000, 0.25)
    shares.ask(ALICE, 1, most, stranger=stranger)
    with pytest.raises(OutOfCapacity, match=f"may hold {most} bytes") as caught:
        shares.ask(ALICE, 1, most + 1, stranger=stranger)
    assert caught.value.retry_after is None


def test_idle_sessions_are_preempted_only_if_that_unblocks_a_waiting_session() -> None:
    shares = shares_of((b"a", ALICE, 100, 6000), (b"b", BOB, 900, 1000), (b"c", BOB, 50, 1000), (b"d", CAROL, 500, 2000))
    quiet = [b"c", b"b"]
    assert shares.to_preempt(quiet, b"d") == [], "it does not wait"
    assert not shares.grow(b"d", 1500)
    assert shares.to_preempt(quiet, b"d") == [b"b"]
    assert shares.to_preempt([b"c"], b"d") == [], "that would not be enough"
    assert shares.to_preempt(quiet, b"e", shares.ask(ALICE, 800, 900, stranger=False)) == [b"b"]


def test_a_request_that_may_use_the_whole_cache_waits_until_it_is_alone_and_holds_up_later_ones() -> None:
    admission = SessionAdmission(quotas := Quotas(Limits(is_private=True)))
    quotas.grant(8000, 8000)
    admission.open(b"short", quotas.ask(BOB, 100, 8000).elastic(), 0.0)
    whole, later = admission.join(b"whole", ALICE, 8000, 0.0), admission.join(b"later", BOB, 100, 0.0)
    admission.schedule(1.0)
    assert (whole.admitted_at, later.admitted_at) == (None, None)
    admission.close(b"short", 2.0)
    admission.schedule(2.0)
    assert (whole.admitted_at, later.admitted_at, quotas.free_bytes) == (2.0, None, 0)
    admission.open(b"whole", quotas.ask(ALICE, 8000, 8000).elastic(), 3.0)
    admission.close(b"whole", 4.0)
    admission.schedule(4.0)
    assert later.admitted_at == 4.0


@pytest.mark.parametrize("is_elastic", [True, False], ids=["today's client", "an early one"])
def test_a_lone_session_grows_into_the_whole_cache(is_elastic: bool) -> None:
    shares = KvBudget(8000, 0.25, 8000)
    asked = shares.ask(ALICE, 100, 8000, stranger=False)
    assert shares.open(b"a", asked.elastic() if is_elastic else asked) is None
    assert shares.grow(b"a", 8000)


def test_no_peer_share_lets_a_request_exceed_the_planned_context() -> None:
    assert KvBudget(1000, 1.0, 800).max_reservation(stranger=False) == 800
