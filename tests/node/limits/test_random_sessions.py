"""Seeded crowds of busy, idle and vanishing clients on one session scheduler."""

import itertools
import random
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_node.limits import admission, kv_budget, kv_queue
from dsd_node.limits.admission import LEASE_SECONDS, AdmissionPhase, SessionAdmission
from dsd_node.limits.quotas import Limits, Quotas
from tests.scale import count
from tests.test_layers import impurities

pytestmark = pytest.mark.quick

TOTAL, STEP_BYTES, CLIENTS, MAX_SECONDS = 1000, 50, 10, 1000


class Crowd:
    """Each client is a generator that yields once a second."""

    def __init__(self, seed):
        self.chance, self.now = random.Random(seed), 0
        self.quotas = Quotas(Limits(TOTAL, sessions=self.chance.choice([8, 128]), is_private=seed % 2 == 0))
        self.scheduler = SessionAdmission(self.quotas)
        self.ids = (number.to_bytes(4) for number in itertools.count())
        self.running, self.unfinished, self.seen = {}, set(), Counter()

    def run(self):
        clients = {name: self.client(name) for name in range(CLIENTS)}
        drains_at = self.chance.choice([self.chance.randrange(10, 50), MAX_SECONDS])
        while clients:
            self.now += 1
            assert self.now < MAX_SECONDS, "the queue stands still"
            for name in self.chance.sample(list(clients), len(clients)):
                if next(clients[name], True):
                    del clients[name]
                self.scheduler.schedule(self.now)
                self.scheduler.check_integrity()
            for session_id, reason in self.scheduler.to_end(self.now, has_long_job=False).items():
                is_suspended = isinstance(reason, OutOfCapacity)
                assert self.running[session_id].frames_here == is_suspended, "only idle sessions are preempted"
                self.seen["suspended" if is_suspended else "preempted", self.scheduler.phase] += 1
                self.end(session_id, reason)
            if self.now >= drains_at and self.scheduler.drain(self.now):
                assert not self.unfinished, "the drain has broken off an answer"
        assert not self.unfinished
        for session_id in list(self.running):
            self.end(session_id, PeerLost("closed"))
        self.scheduler.schedule(self.now + LEASE_SECONDS)
        assert (self.quotas.free_bytes, self.quotas.sessions, self.scheduler.has_arrivals) == (TOTAL, 0, False)
        return self.seen

    def end(self, session_id, reason):
        del self.running[session_id]
        self.scheduler.stop(session_id, reason)
        self.scheduler.close(session_id, self.now)

    def client(self, name):
        chance, session_id = self.chance, b""
        peer = chance.choice("abcd")
        size, most = chance.randrange(10, 200), chance.randrange(300, 650)
        yield from [None] * chance.randrange(30)
        while size < most:
            session_id = yield from self.queue(peer, size, most, session_id)
            if session_id is None:
                return
            yield
            if self.running and chance.random() < 0.05:
                self.scheduler.on_backend_full(session_id, self.now)
                self.scheduler.close(session_id, self.now)
                continue
            self.unfinished.add(name)
            size = yield from self.answer(session_id, size, most)
        self.unfinished.remove(name)
        self.quotas.mark_known(peer)
        if chance.random() < 0.6:  # The others stay open.
            self.end(session_id, PeerLost("closed"))

    def queue(self, peer, size, most, resumes):
        session_id, is_owner = next(self.ids), peer == "a"
        while self.scheduler.admits(has_begun=bool(resumes)) and (resumes or self.chance.random() > 0.01):
            place = self.scheduler.queue.get(session_id, peer)
            place = place or self.scheduler.join(session_id, peer, size, self.now, is_owner=is_owner, resumes=resumes)
            place.lapses_at = self.now + LEASE_SECONDS
            if place.admitted_at is not None and self.chance.random() < 0.7:  # Otherwise it waits at a later stage.
                self.scheduler.open(session_id, self.quotas.ask(peer, size, most))
                return session_id
            yield
        return None

    def answer(self, session_id, size, most):
        """Grow a session until it has `most` bytes or is suspended, and return its size."""
        session = self.running[session_id] = SimpleNamespace(frames_here=1)
        self.scheduler.start(session_id, session)
        while size < most:
            session.last_frame_at = session.progress_at = session.computed_at = self.now
            yield
            allocation = self.scheduler.grow(session_id, wanted := min(most, size + STEP_BYTES))
            while allocation.held < wanted:
                yield
                if session_id not in self.running:
                    return size
            size = wanted
        session.frames_here = 0
        return size


@pytest.mark.parametrize("seeds", [30, pytest.param(count(300, 300, 1000), marks=pytest.mark.faults("load"))])
def test_every_answer_that_has_begun_ends_and_all_kv_cache_comes_back(seeds):
    seen = Counter()
    for seed in range(seeds):
        print("seed", seed)
        seen += Crowd(seed).run()
    assert seen.keys() == set(itertools.product(["suspended", "preempted"], [AdmissionPhase.SERVING, AdmissionPhase.DRAINING]))


@pytest.mark.parametrize("module", [admission, kv_queue, kv_budget])
def test_admission_imports_no_clock_and_no_event_loop(module):
    imports = impurities(Path(module.__file__).read_text("utf-8"))
    assert [name for name in imports if not name.startswith("dsd_node.limits.")] == []
