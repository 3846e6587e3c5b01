"""Which requests a stage admits, and which sessions it preempts, suspends and waits for."""

import asyncio
from ipaddress import ip_interface
from types import SimpleNamespace

import pytest

from dsd_core.errors import OutOfCapacity, PeerLost, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.network.relaying.origins import ConnectionOrigin
from dsd_node.limits.admission import LEASE_SECONDS, QUIET_SECONDS, RETURN_SECONDS, SessionAdmission
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.stage.kv_waits import KvWaits

pytestmark = pytest.mark.quick

TOTAL, LARGE = 1000, 600


class Stage:
    """A queue whose KV cache is taken by the session `running`. Each request is named after its peer."""

    def __init__(self, **limits):
        self.quotas = Quotas(Limits(**{"kv_bytes": TOTAL, "is_private": True} | limits))
        self.scheduler = SessionAdmission(self.quotas)
        self.queue, self.places, self.now = self.scheduler.queue, {}, 0.0
        self.running = self.open("running")

    def open(self, name, nbytes=LARGE, *, peer=None):
        asked = self.quotas.ask(peer or name, nbytes, LARGE)
        self.scheduler.open(name.encode(), asked)
        activity = SimpleNamespace(frames_here=0, last_frame_at=self.now, progress_at=self.now, computed_at=self.now)
        self.scheduler.start(name.encode(), activity)
        return activity

    def close(self, name):
        self.scheduler.stop(name.encode(), PeerLost("closed"))
        self.scheduler.close(name.encode(), self.now)
        self.scheduler.schedule(self.now)

    def join(self, name, nbytes=LARGE, *, peer=None, **options):
        self.places[name] = self.scheduler.join(name.encode(), PeerId(peer or name), nbytes, self.now, **options)
        self.scheduler.schedule(self.now)
        return self.queue.position(self.places[name])

    def leave(self, name):
        self.queue.remove(name.encode(), self.places.pop(name).peer)
        self.scheduler.schedule(self.now)

    def to_end(self):
        return list(self.scheduler.to_end(self.now, has_long_job=False))

    def serve_all(self):
        """End each session as soon as it is admitted, and return the names in that order."""
        self.close("running")
        order = []
        while admitted := [name for name, place in self.places.items() if place.admitted_at is not None]:
            order.append(admitted[0])
            self.leave(admitted[0])
        assert self.quotas.free_bytes == TOTAL
        return order


def test_requests_are_admitted_by_arrival_whatever_the_time_in_their_ids():
    stage = Stage()
    assert [stage.join(name) for name in ("2030", "2026", "1970")] == [1, 2, 3]
    assert stage.serve_all() == ["2030", "2026", "1970"]


def test_a_small_request_does_not_overtake_a_large_one():
    stage = Stage()
    assert [stage.join("large"), stage.join("small", 10)] == [1, 2]
    with pytest.raises(OutOfCapacity, match="join the queue"):
        stage.open("direct", 10)


def test_a_request_that_waits_for_its_own_peers_quota_holds_up_nobody():
    stage = Stage()
    assert [stage.join("more", 300, peer="running"), stage.join("other", 200)] == [1, 0]


def test_the_owner_goes_first_but_leaves_every_fourth_turn():
    stage = Stage()
    for name in ("a", "b"):
        stage.join(name)
    assert [stage.join(f"own{number}", is_owner=True) for number in range(5)] == [1, 2, 3, 5, 6]
    assert stage.serve_all() == ["own0", "own1", "own2", "a", "own3", "own4", "b"]


@pytest.mark.parametrize(
    ("host", "is_owner"),
    [("127.0.0.1", True), ("192.168.1.9", True), ("192.168.2.9", False), ("93.184.216.1", True), ("93.184.216.2", False)],
)
def test_the_owner_is_on_the_nodes_machine_or_lan(host, is_owner):
    interfaces = [ip_interface("192.168.1.5/24"), ip_interface("93.184.216.1/24")]
    assert ConnectionOrigin(host).is_local(interfaces) == is_owner
    assert not ConnectionOrigin(host, relay="relay").is_local(interfaces)


def test_a_session_is_resumed_from_the_front_once_and_only_by_its_peer():
    stage = Stage()
    stage.join("first")
    assert stage.join("thief", resumes=b"running") == 2
    assert stage.join("resumed", peer="running", resumes=b"running") == 1
    assert stage.join("again", peer="running", resumes=b"running") == 4


def test_fresh_keys_join_at_the_back_and_leave_places_for_known_peers():
    stage = Stage(is_private=False, waiting=8)
    stage.quotas.mark_known(PeerId("known"))
    assert [stage.join(f"key{number}") for number in range(6)] == [1, 2, 3, 4, 5, 6]
    with pytest.raises(OutOfCapacity, match="unknown peers"):
        stage.join("key6")
    assert stage.join("known") == 7


def test_a_full_queue_refuses_with_a_retry_time_and_what_never_fits_without():
    stage = Stage(waiting=4)
    for name in "abcd":
        stage.join(name)
    with pytest.raises(OutOfCapacity, match="4 of 4 places in the queue") as full:
        stage.join("e")
    with pytest.raises(OutOfCapacity, match="ask for less") as huge:
        stage.join("f", TOTAL + 1)
    assert full.value.retry_after >= 1
    assert huge.value.retry_after is None


def test_another_peer_can_neither_see_nor_take_a_place():
    stage = Stage()
    stage.join("a")
    assert stage.queue.get(b"a", PeerId("b")) is None
    with pytest.raises(Refused, match="already in use"):
        stage.open("a", 10, peer="b")


async def test_a_caller_that_hangs_up_frees_its_place():
    stage = Stage()
    stage.now = asyncio.get_running_loop().time()
    stage.join("a"), stage.join("b")
    call = asyncio.create_task(KvWaits(stage.scheduler).poll(stage.places["a"]))
    await asyncio.sleep(0)
    call.cancel()
    await asyncio.wait([call])
    assert stage.queue.position(stage.places["b"]) == 1


def test_a_silent_caller_loses_its_place_and_its_admission():
    stage = Stage()
    stage.join("admitted"), stage.join("waiting")
    stage.close("running")
    stage.now = 1.0
    assert stage.join("alive") == 2
    stage.scheduler.schedule(LEASE_SECONDS)
    assert (list(stage.queue.admitted), stage.quotas.sessions) == ([b"alive"], 1)


def test_a_stopped_session_does_not_get_the_memory_that_it_waited_for():
    stage = Stage()
    stage.open("growing", 100)
    stage.scheduler.grow(b"growing", LARGE)
    stage.scheduler.stop(b"growing", PeerLost("closed"))
    stage.close("running")
    assert stage.quotas.free_bytes == TOTAL - 100
    with pytest.raises(PeerLost):
        stage.scheduler.grow(b"growing", LARGE)


@pytest.mark.parametrize(("peer", "preempted"), [("b", b"b"), ("new", b"a")])
def test_an_idle_session_gives_up_its_slot_although_memory_is_free(peer, preempted):
    stage = Stage(sessions=4)
    for name in "abc":
        stage.open(name, 1)
    stage.now = QUIET_SECONDS
    assert stage.join("request", 1, peer=peer) == 1
    assert stage.to_end() == [preempted]


def test_an_idle_session_is_preempted_for_a_request_behind_one_that_waits_for_its_own_quota():
    stage = Stage()
    stage.open("idle", 250)
    stage.now, stage.running.frames_here = QUIET_SECONDS, 1
    assert [stage.join("more", 300, peer="running"), stage.join("other", 200)] == [1, 2]
    assert stage.to_end() == [b"idle"]


def test_a_drain_keeps_only_the_places_of_answers_that_have_begun():
    stage = Stage()
    stage.join("new"), stage.join("failed over", resumes=b"of another pipeline")
    assert not stage.scheduler.drain(0.0)
    stage.close("running")
    assert (list(stage.queue.admitted), stage.queue.waiting, stage.scheduler.drain(0.0)) == ([b"failed over"], {}, False)


@pytest.mark.parametrize("is_alone", [True, False])
def test_a_drain_waits_for_a_return_only_after_sessions_have_competed(is_alone):
    stage = Stage()
    if not is_alone:
        stage.open("suspended elsewhere", 100)
        stage.close("suspended elsewhere")
    assert not stage.scheduler.drain(0.0)
    stage.close("running")
    assert [stage.scheduler.drain(now) for now in (0.0, RETURN_SECONDS)] == [is_alone, True]


def test_a_leaked_reservation_fails_the_integrity_check():
    stage = Stage()
    stage.scheduler.check_integrity()
    stage.quotas.open_session(b"leaked", PeerId("peer"), 1)
    with pytest.raises(AssertionError, match="leaked"):
        stage.scheduler.check_integrity()
