"""The state that one session's policies share: the current plans, the frames in flight, and the drafter's state."""

from collections.abc import Sequence
from math import inf

from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.schedules.cost_model import MAX_ROWS
from dsd_core.speculation.schedules.drafter_note import DrafterUse
from dsd_core.speculation.schedules.drafter_prefill import MAX_CATCH_UP, DrafterPrefill
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.in_flight import InFlight
from dsd_core.speculation.schedules.plan import Measurements, PipelinePlan, Plans, best_blocking, best_turn, make_plans
from dsd_core.speculation.schedules.policy import View
from dsd_core.speculation.schedules.replanning import Replanning
from dsd_core.speculation.tree import TreeToken

PROBE_SHARE = 0.015
"""The share of the time without drafts that a drafter's prefill may take, so that the drafter can be measured again."""
TEXT_SPREAD = 0.07
"""How much the acceptance rate varies between texts. An idle drafter is judged by a rate that is higher by this much."""
FIRST_PASSES = 3
"""The measured passes that each change the plan so much that the next frame waits for a new one."""
MAX_TTFT_SHARE, MAX_TTFT_DELAY = 0.15, 0.1
"""The share by which speculation may raise TTFT, or else the seconds, if they are fewer than the round trip that it saves."""
ROWS_SMOOTHING, ROWS_HYSTERESIS = 1 / 3, 0.7
"""The weight of the latest plan in the mean size of a hybrid's rounds, and the rows by which their size may differ from it."""


class Planner:
    """Keeps the estimates and plans up to date. With `always_drafts`, the drafter is asked and awaited whatever it costs."""

    def __init__(self, estimates: Estimates, *, always_drafts: bool = False) -> None:
        self.estimates = estimates
        self._always_drafts = always_drafts
        self.is_forced = False
        """Whether the user has forced the schedule. The drafter is then asked even if that is predicted to lose time."""
        self.in_flight = InFlight(estimates)
        self.drafts_overdue_at = 0.0
        self._prefill, self._use = DrafterPrefill(), DrafterUse()
        self._is_catching_up = False
        """Whether the latest draft request includes tokens that lookups had drafted, and so takes longer than a step."""
        self.is_prefilling = False
        """Whether the latest draft request includes a prefill, so that its duration says nothing about draft steps."""
        self._replanning = Replanning()
        self._was_prompt = True
        self._starts_cold = not estimates.target.passes
        self.chain_rows, self._mean_rows = 1, 1.0
        """The steady size of a hybrid's rounds with the draft model, and the running mean of the best size."""
        self.plans: Plans
        self.measured: Measurements
        self._replan(has_drafter=True)
        self.plan = PipelinePlan(threshold=1.0, first_threshold=0.0, frame_rows=1)  # Until costs are known, send the tip alone.
        self.plans = self.plans._replace(pipelined=self.plan)

    def observe(self, view: View) -> None:
        """Advance the clock. Plan at once up to the first token, while costs are new, and for another source of drafts."""
        self.in_flight.observe(view)
        if view.is_prompt and not view.tip_sent:
            self.in_flight.settle(view)
            self.estimates.begin_request(has_drafter=view.asks)
            self._use = DrafterUse()
            self._prefill.begin_request(view, self.estimates.unread)
        is_new = self._starts_cold and self.estimates.target.passes.total() < FIRST_PASSES and not view.tip_sent
        if is_new or view.is_prompt or self._was_prompt or view.asks != self._has_drafter:
            self._was_prompt = view.is_prompt
            self._replanning.expire()
            self.settle(view)

    def settle(self, view: View) -> None:
        """Update the estimates, and the plans if they are outdated."""
        estimates = self.estimates
        self.in_flight.settle(view)
        if not view.is_prompt:
            estimates.unread = self._prefill.unread(view)
        if self._replanning.is_due(view.now, estimates, estimates.reliability.first_candidates.value, estimates.draft_seconds):
            self._replan(has_drafter=view.asks)

    def _replan(self, *, has_drafter: bool) -> None:
        self._has_drafter = has_drafter
        measured = self.estimates.measurements(has_drafter=has_drafter)
        drafts_on_gpu = self.estimates.costs.drafts_on_gpu
        self.plans = make_plans(measured, self.estimates.in_groups(measured), drafts_on_gpu=drafts_on_gpu)
        self.measured, self.grouped, self.plan, self.blocking, self.rounds = self.plans
        if self.is_forced:
            self.plan = self.plan.without_floor()
        self._keep_steady()
        self.optimistic, self._hopeful = self.blocking, self.measured
        if has_drafter and (not self.blocking.lookahead or self.stalls_target):
            self._hopeful = self.estimates.measurements(optimism=TEXT_SPREAD)
            self.optimistic = best_blocking(self.estimates.in_groups(self._hopeful))

    def _keep_steady(self) -> None:
        """Let `chain_rows` follow the best draft length, but not each of its swings."""
        best, mean = 1 + self.rounds.lookahead, self._mean_rows
        self._mean_rows = mean + ROWS_SMOOTHING * (best - mean) if self.chain_rows > 1 and best > 1 else best
        if abs(self._mean_rows - self.chain_rows) > ROWS_HYSTERESIS:
            self.chain_rows = round(self._mean_rows)

    def raises_ttft(self, view: View, sharing: float) -> bool:
        """Whether work that competes so strongly with the prefill would delay the first token noticeably."""
        rows, estimates = len(view.tree.tokens), self.estimates
        allowed = max(MAX_TTFT_SHARE * estimates.round_trip(rows), min(estimates.round_trip(1), MAX_TTFT_DELAY))
        return sharing * estimates.target.seconds(rows) > allowed

    @property
    def stalls_target(self) -> bool:
        """Whether the drafter's prefill keeps a stage waiting. A GPU is done with it in a few passes' time."""
        return self.estimates.shares_device and not self.estimates.costs.drafts_on_gpu

    def has_device_prefilled(self, view: View) -> bool:
        """Whether the first stage shares the drafter's device, and is done with the prompt."""
        if self.estimates.costs.drafts_on_gpu:
            return view.tip_sent and view.now >= self.in_flight.stages[view.lanes[0].id].free_at
        return self.is_idle_during_prefill(view)

    def is_idle_during_prefill(self, view: View) -> bool:
        """Whether the drafter's cores are done with the prompt while a later stage is not, judging by its progress."""
        if not (view.asks and self.estimates.leads_on_cores):
            return False
        return self._prefill.is_first_stage_done(view, self.measured.bottleneck_share / self.estimates.device_share)

    def may_draft(self, view: View) -> bool:
        """A prefill that stalls the target must not raise TTFT, and must be expected to pay."""
        if not view.asks or not self.stalls_target:
            return view.asks
        estimates, unseen = self.estimates, self._prefill.unread(view)
        if view.is_prompt:
            is_harmless = self.is_idle_during_prefill(view) or not self.raises_ttft(view, estimates.device_share)
            return not self._always_drafts and is_harmless
        if unseen < MAX_CATCH_UP or self._always_drafts or self.is_forced:
            return True
        plain = self.measured.plain_seconds
        saved = plain - min(self.optimistic.token_seconds, best_turn(self._hopeful)[0])
        gain = saved * view.remaining + PROBE_SHARE * plain * estimates.undrafted
        prefill_seconds = unseen * estimates.draft_share * estimates.drafter_slowness * self.measured.pipeline_row_seconds
        self._use.is_prefill_refused = gain <= prefill_seconds
        return not self._use.is_prefill_refused

    def expect_drafts(self, view: View, steps: int, delay: float = 0.0, after: TreeToken | None = None) -> None:
        """Wait for the drafter twice the predicted time of `steps`, or one round trip if that is longer. Do not wait for its
        prefill, for a drafter that is slower than the target, or for a probe on other cores. A fixed length always waits.

        The drafter's device is busy for another `delay` seconds. The drafts follow `after`, or else the tip.
        """
        draft, trip, tip = self.estimates.draft_seconds, self.estimates.round_trip(1), (after or view.tree.tip).position
        self._is_catching_up = after is not None and tip > self._prefill.drafted_to + 1
        self.is_prefilling = not self.is_prefilling and not -MAX_ROWS <= tip - self._prefill.drafted_to < MAX_CATCH_UP
        is_needless = not self.rounds.lookahead and not self.stalls_target
        patience = 0.0 if self.is_prefilling or draft > trip or is_needless else max(2 * steps * draft, trip)
        self.drafts_overdue_at = inf if self._always_drafts else view.now + patience + (delay if patience else 0.0)
        self._prefill.drafted_to, self.in_flight.is_drafting = tip + steps, True
        self.in_flight.is_disturbed = self.is_prefilling and self.stalls_target

    def on_drafted(self, levels: int, seconds: float, host_seconds: float, branches: int) -> None:
        if not self.is_prefilling:
            self.estimates.on_drafted(branches, seconds / max(1, levels), is_upper_bound=self._is_catching_up)
            if not self.stalls_target:  # On a stage's cores, a request mostly waits for its turn.
                self.estimates.draft_request.add(host_seconds)

    def on_committed(self, candidates: Sequence[TreeToken], choice: TokenId) -> None:
        self.estimates.on_committed(candidates, choice)
        self._use.on_committed(candidates)

    def drafter_note(self) -> str:
        return self._use.note(self.estimates)
