"""Checks that no fault slows later requests: on the same stages and spans, one request must take its earlier time again."""

import logging
import time
from statistics import median

from tests.simulation.household import Household
from tests.simulation.users import NEWS_SECONDS, User

log = logging.getLogger("pace")

TOLERANCE = 1.1
ANSWERS = 3
"""The answers whose median is the earlier time, and those that a client may need to return to it. One of the first answers
on new stages may take a third longer, as their costs are corrected. In a mean, it would hide a lasting loss of a quarter."""


class Pace:
    """The times of the owner's standard request, by the stages that have served it. The owner is the user who drafts."""

    def __init__(self, home: Household) -> None:
        self._home = home
        self._earlier: dict[tuple, float] = {}

    @property
    def can_measure(self) -> bool:
        """Whether the swarm is idle, and all have heard that its faults are over."""
        home = self._home
        is_calm = time.monotonic() - max(home.faulty_at, home.switching_at) > NEWS_SECONDS and home.healthy == home.machines
        return is_calm and not any(user.tasks for user in home.users)

    async def check(self, user: User) -> None:
        """Time the request. Note that time for new stages, and otherwise compare it with the earlier one."""
        home, times = self._home, list[float]()
        stages = None
        while len(times) < ANSWERS:
            timed = await user.tasks.start(user.time_answer())
            if timed is None and not times:  # After a restart, the first request finds its cached prefix gone, and reroutes.
                timed = await user.tasks.start(user.time_answer())
            if timed is None or stages not in (None, timed.stages):
                return
            stages = timed.stages
            times.append(timed.seconds)
            earlier = self._earlier.get(stages)
            log.info("%s takes %.3f s, and took %s", stages, timed.seconds, earlier)
            if earlier is None and len(times) == ANSWERS:
                self._earlier[stages] = median(times)
                return
            if earlier is not None and timed.seconds <= TOLERANCE * earlier:
                home.counts["requests that had to be as fast as before"] += 1
                return
        home.world.report(f"{user}'s requests take {min(times) / earlier:.2f} times as long as before on the same stages")
