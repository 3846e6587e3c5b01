"""How many steps a draft head should draft: as many as pay by its hit rate and costs, and none if it is useless."""

from dataclasses import replace

from dsd_core.speculation.drafting.belief import HitRate
from dsd_core.speculation.schedules.estimates import LowQuantile
from dsd_core.speculation.schedules.head_plan import HeadCosts, HeadPlan, plan_head
from dsd_core.speculation.schedules.plan import Measurements
from dsd_core.speculation.schedules.reliability import MAX_CONFIDENCE, PRIOR_ACCEPTANCE, PRIOR_WEIGHT
from dsd_core.speculation.schedules.retry import Retry

FIRST_DEPTH = 3
"""The depth while no costs are known."""
MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS, PROBE_TOKENS = 16, 1024, 4
"""The shortest and the longest pause of a useless head, which doubles each time, and the length of the probe after it."""
KEPT_DRAFTS = 16.0
"""The drafts that a useful head's hit rate counts as in the next request. With fewer, an early miss would change the depth."""


class HeadDepth:
    """Plans the depth from how often a head's first candidates are right, whether or not they were sent."""

    def __init__(self) -> None:
        self.best = FIRST_DEPTH
        """The depth with the most tokens per second; 0 if the head does not pay."""
        self.plan: HeadPlan | None = None
        self.hits = HitRate(PRIOR_ACCEPTANCE, PRIOR_WEIGHT, memory=128)
        self.step = LowQuantile()
        """The seconds of one pass of the head for one session."""
        self.is_batched, self.range_size = False, 0
        """Both fields are as in the latest `HeadDrafts`."""
        self._probe = Retry(MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS, MIN_PAUSE_TOKENS)
        self._retry = Retry()
        """Decides which requests give a useless head a new start."""

    def begin_request(self) -> None:
        """Let the next few drafts decide the depth, unless the head has lately been tried in vain."""
        if self.best:
            self.hits.forget(KEPT_DRAFTS)
        if self._retry.begin_request() and not self.best:
            self.hits.forget(0.0)
            self.best, self.plan, self.step = FIRST_DEPTH, None, LowQuantile()

    @property
    def asked(self) -> int:
        """The depth to ask for: the best one, or 1 during a probe."""
        return self.best or int(self._probe.is_over)

    def on_committed(self) -> None:
        self._retry.on_committed(was_useful=self.best > 0)
        self._probe.on_committed()
        if self._probe.tokens < self._probe.pause + PROBE_TOKENS:
            return
        if self.best:
            self._probe.restart(max(self._probe.pause // 2, MIN_PAUSE_TOKENS))
        else:
            self._probe.back_off()

    def replan(self, measured: Measurements, costs: HeadCosts) -> HeadPlan:
        plan = plan_head(replace(measured, acceptance=min(self.hits.value, MAX_CONFIDENCE)), costs, self.best)
        self.best, self.plan = plan.depth, plan
        return plan
