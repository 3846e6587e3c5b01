"""The order in which a stage admits the requests that wait for KV cache."""

import asyncio
from ipaddress import ip_interface

import pytest

from dsd_core.errors import OutOfCapacity, Refused
from dsd_core.membership.ids import PeerId
from dsd_core.network.relaying.origins import Origin
from dsd_node.limits import kv_queue
from dsd_node.limits.kv_queue import KvQueue
from dsd_node.limits.quotas import Limits, Quotas
from tests.conftest import eventually

pytestmark = pytest.mark.quick

TOTAL, LARGE = 1000, 600


class Stage:
    """A queue whose KV cache is taken by the session `running`. Each request is named after its peer."""

    def __init__(self, **limits):
        self.quotas = Quotas(Limits(**{"kv_bytes": TOTAL, "is_private": True} | limits))
        self.queue = KvQueue(self.quotas)
        self.places = {}
        self.queue.open(b"running", PeerId("running"), LARGE, LARGE, is_elastic=True)

    def join(self, name, nbytes=LARGE, *, peer=None, **options):
        self.places[name] = self.queue.join(name.encode(), PeerId(peer or name), nbytes, **options)
        return self.queue.position(self.places[name])

    def serve_all(self):
        """End each session as soon as it is admitted, and return the names in that order."""
        self.quotas.close_session(b"running")
        order = []
        while admitted := [name for name, place in self.places.items() if place.admitted_at is not None]:
            order.append(admitted[0])
            self.queue.leave(self.places.pop(admitted[0]))
        assert self.quotas.free_bytes == TOTAL
        return order


async def test_requests_are_admitted_by_arrival_whatever_the_time_in_their_ids():
    stage = Stage()
    assert [stage.join(name) for name in ("2030", "2026", "1970")] == [1, 2, 3]
    assert stage.serve_all() == ["2030", "2026", "1970"]


async def test_a_small_request_does_not_overtake_a_large_one():
    stage = Stage()
    assert [stage.join("large"), stage.join("small", 10)] == [1, 2]
    with pytest.raises(OutOfCapacity, match="join the queue"):
        stage.queue.open(b"direct", PeerId("direct"), 10, 10, is_elastic=True)


async def test_a_request_that_waits_for_its_own_peers_quota_holds_up_nobody():
    stage = Stage()
    assert [stage.join("more", 300, peer="running"), stage.join("other", 200)] == [1, 0]


async def test_the_owner_goes_first_but_leaves_every_fourth_turn():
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
    assert Origin(host).is_local(interfaces) == is_owner
    assert not Origin(host, relay="relay").is_local(interfaces)


async def test_a_session_is_resumed_from_the_front_once_and_only_by_its_peer():
    stage = Stage()
    stage.join("first")
    assert stage.join("thief", resumes=b"running") == 2
    assert stage.join("resumed", peer="running", resumes=b"running") == 1
    assert stage.join("again", peer="running", resumes=b"running") == 4


async def test_fresh_keys_join_at_the_back_and_leave_places_for_known_peers():
    stage = Stage(is_private=False, waiting=8)
    stage.quotas.mark_known(PeerId("known"))
    assert [stage.join(f"key{number}") for number in range(6)] == [1, 2, 3, 4, 5, 6]
    with pytest.raises(OutOfCapacity, match="unknown peers"):
        stage.join("key6")
    assert stage.join("known") == 7


async def test_a_full_queue_refuses_with_a_retry_time_and_what_never_fits_without():
    stage = Stage(waiting=4)
    for name in "abcd":
        stage.join(name)
    with pytest.raises(OutOfCapacity, match="4 of 4 places in the queue") as full:
        stage.join("e")
    with pytest.raises(OutOfCapacity, match="ask for less") as huge:
        stage.join("f", TOTAL + 1)
    assert full.value.retry_after >= 1
    assert huge.value.retry_after is None


async def test_another_peer_can_neither_see_nor_take_a_place():
    stage = Stage()
    stage.join("a")
    assert stage.queue.get(b"a", PeerId("b")) is None
    with pytest.raises(Refused, match="already in use"):
        stage.queue.open(b"a", PeerId("b"), 10, 10, is_elastic=True)


async def test_a_caller_that_hangs_up_frees_its_place():
    stage = Stage()
    stage.join("a"), stage.join("b")
    call = asyncio.create_task(stage.queue.wait(stage.places["a"], 60))
    await asyncio.sleep(0)
    call.cancel()
    await asyncio.wait([call])
    assert stage.queue.position(stage.places["b"]) == 1


async def test_a_silent_caller_loses_its_place_and_its_admission(monkeypatch):
    monkeypatch.setattr(kv_queue, "LEASE_SECONDS", 0.01)
    stage = Stage()
    stage.join("admitted"), stage.join("waiting"), stage.join("alive")
    stage.queue.renew(stage.places["alive"], 60)
    stage.quotas.close_session(b"running")
    await eventually(lambda: stage.places["alive"].admitted_at is not None)
    assert stage.quotas.sessions == 1


async def test_a_client_that_only_retries_gets_its_turn():
    stage = Stage()
    stage.join("before")
    with pytest.raises(OutOfCapacity, match="try again later"):
        stage.queue.open(b"try 1", PeerId("old"), LARGE, LARGE, is_elastic=False)
    assert stage.join("after") == 3
    stage.quotas.close_session(b"running")
    stage.queue.leave(stage.places["before"])
    stage.queue.open(b"try 2", PeerId("old"), LARGE, LARGE, is_elastic=False)
    stage.queue.note_served(b"try 2")
    assert stage.queue.position(stage.places["after"]) == 1
    stage.quotas.close_session(b"try 2")
    assert stage.queue.position(stage.places["after"]) == 0
