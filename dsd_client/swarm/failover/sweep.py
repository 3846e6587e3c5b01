"""A sweep: what a request has tried since its last pause.

It ends once every pipeline has something that failed in it. So a healthy one is always reached, and no pipeline is tried
twice without a pause, unless an absence explains its failure.
"""

from collections.abc import Mapping

from dsd_client.swarm.failover.health import Route
from dsd_core.errors import DsdError, OutOfCapacity
from dsd_core.planning.routes.routing import contains

RETRY_SECONDS, MAX_RETRY_SECONDS = 0.1, 2.0
"""The first and the longest pause between sweeps. It doubles after each."""


class Sweep:
    def __init__(self) -> None:
        self._tried: dict[Route, DsdError] = {}
        self._queues: list[Route] = []
        """The pipelines that were full, and have a queue."""
        self._too_large: list[DsdError] = []
        """The errors of open lanes that had no memory to compute the request. Another prefill would end alike."""
        self._pause_seconds = 0.0

    @property
    def tried(self) -> Mapping[Route, DsdError]:
        """The stages, hops and pipelines that are suspected of a failure, each with its error."""
        return self._tried

    def note_failure(self, suspects: Route, error: DsdError, *, is_too_large: bool) -> None:
        self._tried[suspects] = error
        if is_too_large:
            self._too_large.append(error)

    def note_queue(self, route: Route) -> None:
        if route not in self._queues:
            self._queues.append(route)

    def is_too_large(self, error: DsdError) -> bool:
        return error in self._too_large

    def take_queues(self) -> list[Route]:
        """Return the full pipelines that have a queue. If there are any, being full no longer rules a pipeline out."""
        queues, self._queues = self._queues, []
        if queues:
            self._tried = {suspects: error for suspects, error in self._tried.items() if not is_full(error)}
        return queues

    def forgive(self, route: Route, *, also_if_full: bool) -> None:
        """Let the sweep try a pipeline again, since an absence explains its failures."""
        for suspects, error in list(self._tried.items()):
            if contains(route, suspects) and (also_if_full or not is_full(error)):
                del self._tried[suspects]

    def restart(self) -> None:
        self._tried.clear()
        self._queues.clear()
        self._too_large.clear()

    def end(self) -> float:
        """Begin the next sweep, and return the seconds to pause before it."""
        self.restart()
        self._pause_seconds = min(max(2 * self._pause_seconds, RETRY_SECONDS), MAX_RETRY_SECONDS)
        return self._pause_seconds


def is_full(error: DsdError) -> bool:
    """Return whether `error` is a lack of KV cache that will pass."""
    return isinstance(error, OutOfCapacity) and error.retry_after is not None
