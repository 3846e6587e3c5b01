"""The pipelines that a request has woken. A stage that has unloaded its layers refuses a session, and loads them again."""

from dsd_client.swarm.failover.health import PeerHealth, Route, Status

WAKE_WAIT_SECONDS, WAKE_MARGIN = 5.0, 2.0
"""Beside another pipeline, a woken stage gets this long, or this multiple of its last load. Otherwise it has woken in vain."""


class Wakes:
    """The waits for unloaded pipelines to wake. Each is awaited only once, since a stage may claim to wake for ever."""

    def __init__(self, health: PeerHealth) -> None:
        self._health = health
        self._due_at: dict[Route, float] = {}

    def __contains__(self, route: Route) -> bool:
        return route in self._due_at

    def begin(self, route: Route, load_seconds: float, now: float) -> None:
        self._due_at[route] = now + max(WAKE_WAIT_SECONDS, WAKE_MARGIN * load_seconds)

    def due_at(self, route: Route) -> float:
        return self._due_at[route]

    def is_under_way(self, route: Route) -> bool:
        """Return whether a pipeline was woken, and lacks only stages that are loading."""
        return route in self and bool(self._health.absent(route)) and not self._has_lost_stage(route)

    @property
    def are_in_vain(self) -> bool:
        """Whether the request has woken pipelines, and each of them has lost a stage since."""
        return bool(self._due_at) and all(map(self._has_lost_stage, self._due_at))

    def _has_lost_stage(self, route: Route) -> bool:
        """Return whether a stage is absent for another reason than a wake, which ends as any load does."""
        return any(each.status not in (Status.WAKING, Status.LOADING) for each in self._health.absent(route).values())
