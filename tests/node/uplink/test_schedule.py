"""The schedule and its congestion window, on a simulated uplink in virtual time."""

import heapq
import itertools
import random
from collections import defaultdict
from statistics import median

import pytest

from dsd_node.uplink.reassembly import NO_LIMIT
from dsd_node.uplink.schedule import SessionFlow, UplinkSchedule
from dsd_node.uplink.striped_link import CONNECTIONS

pytestmark = pytest.mark.quick

MBIT, ROUND_TRIP, DRAFT_BYTES = 125_000, 0.05, 22_000


class Home:
    """One router queue before links to several stages. A loss delays its connection by a round trip."""

    def __init__(self, mbit, links=1, loss=0.0, *, is_slow=False):
        self.rate, self.loss, self.round_trip, self.now = mbit * MBIT, loss, ROUND_TRIP, 1.0
        self.schedules = [UplinkSchedule(CONNECTIONS, ROUND_TRIP, is_slow=is_slow) for _ in range(links)]
        for schedule in self.schedules:
            for connection in schedule.connections:
                connection.is_up = True
        self._chance, self._order = random.Random(1), itertools.count()
        self._answers, self._answered_at, self._free_at = [], defaultdict(float), 0.0
        self._sources = []

    def source(self, link, *, is_prompt, pause=0.03):
        """Add an endless prompt, or a session that sends a frame of drafts `pause` after the last was delivered."""
        self.schedules[link].flows.append(flow := SessionFlow(b"session"))
        self._sources.append(self._prompt(link, flow) if is_prompt else self._drafts(link, flow, pause))
        return flow

    def _prompt(self, link, flow):
        while True:
            if not flow.first():
                self.schedules[link].add_frame(flow, bytes(170_000), is_prompt=True)
            yield

    def _drafts(self, link, flow, pause):
        while True:
            began, wanted = self.now, flow.delivered_bytes + DRAFT_BYTES
            self.schedules[link].add_frame(flow, bytes(DRAFT_BYTES), is_prompt=False)
            while flow.delivered_bytes < wanted:
                yield
            self.draft_seconds.append(self.now - began)
            began = self.now
            while self.now < began + pause:
                yield

    def run(self, seconds):
        """Return the share of the uplink that was delivered, and set `queues` and `draft_seconds`."""
        self.queues, self.draft_seconds, before = [], [], self._delivered()
        for _ in range(int(seconds * 500)):
            self.now += 0.002
            while self._answers and self._answers[0][0] <= self.now:
                *_, schedule, connection = heapq.heappop(self._answers)
                schedule.on_acknowledged(connection, NO_LIMIT, self.now)
            for source in self._sources:
                next(source)
            other = max((each.window.nbytes for each in self.schedules if each.prompt_bytes), default=0)
            for schedule in self.schedules:
                for connection, _, piece in schedule.take(self.now, other):
                    self._transmit(schedule, connection, len(piece.data))
            self.queues.append(max(0.0, self._free_at - self.now))
        return (self._delivered() - before) / seconds / self.rate

    def _transmit(self, schedule, connection, nbytes):
        self._free_at = max(self._free_at, self.now) + nbytes / self.rate
        is_lost = self._chance.random() > (1 - self.loss) ** (nbytes / 1448)
        due = self._free_at + self.round_trip * (1 + is_lost) + self._chance.expovariate(500)
        due = self._answered_at[connection] = max(self._answered_at[connection], due)
        heapq.heappush(self._answers, (due, next(self._order), schedule, connection))

    def _delivered(self):
        return sum(flow.delivered_bytes for schedule in self.schedules for flow in schedule.flows)


@pytest.mark.parametrize(("mbit", "loss"), [(2, 0.001), (20, 0.001), (20, 0.01), (100, 0.001)])
def test_a_prompt_fills_the_link_behind_a_short_queue(mbit, loss):
    home = Home(mbit, loss=loss)
    home.source(0, is_prompt=True)
    home.run(2)
    assert home.run(10) > 0.93
    assert median(home.queues) < 0.06
    assert home.schedules[0].window.rate == pytest.approx(home.rate, rel=0.2)


@pytest.mark.parametrize("mbit", [1, 4])
def test_a_slow_link_is_filled_without_a_first_burst(mbit):
    home = Home(mbit, is_slow=True)
    home.source(0, is_prompt=True)
    assert home.run(3) > 0.85
    assert max(home.queues) < 0.25


@pytest.mark.faults("sessions")
def test_the_queue_does_not_creep_up_during_a_long_prompt():
    home = Home(20)
    home.source(0, is_prompt=True)
    home.run(40)
    home.run(3)
    assert median(home.queues) < 0.05


@pytest.mark.parametrize("link", [0, 1], ids=["to the same stage", "to another stage"])
def test_a_prompt_does_not_hold_up_drafts(link):
    home = Home(20, links=2, loss=0.001)
    home.source(0, is_prompt=False)
    home.run(2)
    alone = median(home.draft_seconds)
    home.source(link, is_prompt=True)
    assert home.run(10) > 0.9
    assert median(home.draft_seconds) < alone + 0.045


def test_drafts_do_not_starve_a_prompt():
    home = Home(20)
    for _ in range(20):
        home.source(0, is_prompt=False, pause=0)
    prompt = home.source(0, is_prompt=True)
    home.run(5)
    assert prompt.delivered_bytes > 0.3 * 5 * home.rate


def test_the_rate_ignores_a_stall_and_follows_a_lasting_slowdown():
    home = Home(20)
    home.source(0, is_prompt=True)
    home.run(3)
    home.now += 0.3
    for _ in range(50):
        home.run(0.02)
        assert home.schedules[0].window.rate == pytest.approx(home.rate, rel=0.2)
    home.rate = 5 * MBIT
    home.run(2)
    assert home.schedules[0].window.rate == pytest.approx(home.rate, rel=0.2)


def test_the_window_follows_a_link_that_slows_down_and_recovers():
    home = Home(20)
    home.source(0, is_prompt=True)
    home.run(2)
    home.rate = 2 * MBIT
    home.run(4)
    assert home.run(3) > 0.9
    assert max(home.queues) < 0.2
    home.rate = 20 * MBIT
    home.run(1)
    assert home.run(2) > 0.9


def test_a_queue_that_other_traffic_keeps_does_not_starve_the_link():
    home = Home(20)
    home.source(0, is_prompt=True)
    home.run(2)
    home.round_trip += 0.2
    home.run(12)
    assert home.run(6) > 0.85


def test_a_prompt_leaves_after_the_link_has_stalled_in_two_epochs():
    home = Home(20)
    for now in (11.0, 19.0):
        home.schedules[0].window.on_acknowledged(7.0, DRAFT_BYTES, now)
    home.now = 19.0
    home.source(0, is_prompt=True)
    assert home.run(3) > 0.7


def test_a_session_at_its_limit_asks_again_and_sends_what_was_dropped():
    schedule = UplinkSchedule(1, ROUND_TRIP)
    (connection,), flow = schedule.connections, SessionFlow(b"session")
    connection.is_up, schedule.flows = True, [flow]
    schedule.add_frame(flow, b"frame", is_prompt=False)

    def exchange(now, limit):
        sent = [piece.data for _, _, piece in schedule.take(now)]
        for _ in sent:
            schedule.on_acknowledged(connection, limit, now + 0.001)
        return sent

    sent = [exchange(now, limit) for now, limit in [(1.0, 0), (1.01, 0), (1.02, 0), (1.1, 128), (1.11, 128), (1.2, 128)]]
    assert sent == [[b"frame"], [b""], [], [b""], [b"frame"], []]
    assert not schedule.is_busy


def test_the_queue_of_a_very_slow_uplink_stays_far_below_the_deadline_of_a_write():
    schedule, flow, rate = UplinkSchedule(CONNECTIONS, ROUND_TRIP), SessionFlow(b"session"), 20e3
    schedule.flows.append(flow)
    for connection in schedule.connections:
        connection.is_up = True
    schedule.add_frame(flow, bytes(6 << 20), is_prompt=True)
    queue, free_at, longest = [], 0.0, 0.0
    for now in (tick / 20 for tick in range(6000)):
        while queue and queue[0][0] <= now:
            schedule.on_acknowledged(queue.pop(0)[1], 1 << 30, now)
        for connection, _, piece in schedule.take(now):
            free_at = max(now, free_at) + len(piece.data) / rate
            queue.append((free_at + ROUND_TRIP, connection))
        longest = max(longest, free_at - now)
    assert longest < 10, longest
    assert flow.delivered_bytes > 0.9 * rate * now
