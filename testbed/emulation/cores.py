"""Simulate shared CPU cores in virtual time."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol


class Clock(Protocol):
    """The clock of a simulation, in seconds."""

    now: float

    def call_in(self, seconds: float, happen: Callable[[], None]) -> None: ...


@dataclass
class _Job:
    seconds: float
    """The CPU seconds that the job still needs."""
    done: Callable[[], None]
    is_clients: bool


class Cores:
    """Divides `count` cores evenly among jobs; those of the client get one core at most."""

    def __init__(self, count: float, clock: Clock) -> None:
        self.busy = 0.0
        """The CPU seconds used so far."""
        self._count = count
        self._clock = clock
        self._jobs: list[_Job] = []
        self._looked_at = 0.0
        self._plans = 0

    def run(self, milliseconds: float, done: Callable[[], None], *, is_clients: bool = False) -> None:
        self._catch_up()
        self._jobs.append(_Job(milliseconds / 1000, done, is_clients))
        self._plan()

    def next_turn(self) -> float:
        """Return the time at which a job that is added now begins."""
        return self._clock.now

    def _rates(self) -> Iterator[tuple[_Job, float]]:
        """Yield each job with its share of a core."""
        of_client = sum(job.is_clients for job in self._jobs)
        even = min(1.0, self._count / len(self._jobs))
        of_others = even
        if of_client * even > 1.0:
            even, others = 1.0 / of_client, len(self._jobs) - of_client
            of_others = min(1.0, (self._count - 1.0) / others) if others else 0.0
        return ((job, even if job.is_clients else of_others) for job in self._jobs)

    def _catch_up(self) -> None:
        passed, self._looked_at = self._clock.now - self._looked_at, self._clock.now
        if self._jobs:
            for job, rate in self._rates():
                job.seconds -= passed * rate
                self.busy += passed * rate

    def _plan(self) -> None:
        """Schedule a wake-up for the next job to finish, superseding earlier wake-ups."""
        self._plans += 1
        if self._jobs:
            soonest = min(max(0.0, job.seconds) / rate for job, rate in self._rates())
            self._clock.call_in(soonest, partial(self._look, self._plans))

    def _look(self, plan: int) -> None:
        if plan != self._plans:
            return
        self._catch_up()
        done = [job for job in self._jobs if job.seconds <= 1e-9]
        self._jobs = [job for job in self._jobs if job.seconds > 1e-9]
        self._plan()
        for job in done:
            job.done()


class CoresInTurn(Cores):
    """Runs one job at a time, in order of arrival, as llama.cpp's workers do on the cores that they share."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(1, clock)
        self.slowdown = 1.0
        """How many times as long jobs take, because other programs use the cores."""
        self._free_at = 0.0

    def next_turn(self) -> float:
        return max(self._free_at, self._clock.now)

    def run(self, milliseconds: float, done: Callable[[], None], *, is_clients: bool = False) -> None:
        self.busy += milliseconds / 1000
        self._free_at = self.next_turn() + self.slowdown * milliseconds / 1000
        self._clock.call_in(self._free_at - self._clock.now, done)
