"""Explains, for a request's statistics, why the policy hardly asked its drafter."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from dsd_core.speculation.events import DraftKind
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.plan import Measurements, make_plans
from dsd_core.speculation.schedules.reliability import PRIOR_ACCEPTANCE
from dsd_core.speculation.schedules.schedule import Situation, choose_schedule
from dsd_core.speculation.tree import TreeToken

MIN_TOKENS, MIN_DRAFTED_SHARE = 8, 0.5
"""An answer of at least so many tokens gets a note if the drafter had drafted less than this share of their positions."""
MIN_SPEEDUP = 1.05
"""The predicted speedup over plain decoding from which drafts count as paying."""


@dataclass(slots=True)
class DrafterUse:
    """The sources of the committed tokens of one request that has a drafter."""

    tokens: int = 0
    drafted: int = 0
    """The positions for which the draft model had proposed a candidate."""
    spared: int = 0
    """The positions that only a lookup or a head had drafted."""
    is_prefill_refused: bool = False

    def on_committed(self, candidates: Sequence[TreeToken]) -> None:
        is_drafted = any(draft.kind is DraftKind.MODEL for draft in candidates)
        self.tokens += 1
        self.drafted += is_drafted
        self.spared += bool(candidates) and not is_drafted

    def note(self, estimates: Estimates) -> str:
        """Return why the drafter was not asked, or "" if it was."""
        if self.tokens < MIN_TOKENS or self.drafted >= MIN_DRAFTED_SHARE * self.tokens or not estimates.known:
            return ""
        if self.drafted + self.spared >= MIN_DRAFTED_SHARE * self.tokens:
            return "lookup or the draft head drafted most tokens"
        measured = estimates.measurements()
        typical = replace(measured, acceptance=max(measured.acceptance, PRIOR_ACCEPTANCE))
        if not _pays(estimates, replace(typical, draft_seconds=0.0)):
            return "verifying drafts would cost these stages more time than it saves"
        if _pays(estimates, measured) or not estimates.drafter.passes:
            if self.is_prefill_refused:
                return "its prefill would have taken longer than its drafts save"
            return "its drafts came too late, or had already lost as much time as a request may stake"
        if _pays(estimates, typical):
            return f"only {measured.acceptance:.0%} of its drafts were right"
        step, token = 1000 * measured.draft_seconds, 1000 * estimates.in_groups(measured).plain_seconds
        return f"a draft step takes {step:.1f} ms, and a token of plain decoding {token:.1f} ms"


def _pays(estimates: Estimates, measured: Measurements) -> bool:
    """Return whether the schedule for these measurements is predicted to beat plain decoding."""
    plans = make_plans(measured, estimates.in_groups(measured), drafts_on_gpu=estimates.costs.drafts_on_gpu)
    choice = choose_schedule(plans, Situation(estimates.costs))
    return MIN_SPEEDUP * choice.token_seconds < plans.grouped.plain_seconds
