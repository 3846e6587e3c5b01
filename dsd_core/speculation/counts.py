"""A session's counters, from which request statistics are computed."""

from collections import Counter
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, field

from dsd_core.speculation.events import DraftKind, RunProgress
from dsd_core.speculation.schedules.schedule import Schedule, ScheduleChoice, ScheduleReason
from dsd_core.speculation.tree import TreeToken


@dataclass(slots=True)
class Counts:
    """Counters of a session's tokens, frames and failovers."""

    prompt_tokens: int = 0
    cached_tokens: int = 0
    """Prompt tokens that needed no prefill, because every lane that led this request had them cached."""
    drafted: int = 0
    frames: int = 0
    """The number of frames sent, excluding prefill frames."""
    late_frames: int = 0
    """The frames that every stage computed from late inputs."""
    wasted: int = 0
    """Draft tokens that the stages were sent and that were not committed."""
    near_ties: int = 0
    network_seconds: float = 0.0
    """Round-trip time minus the stages' compute time, summed over all rounds, even those that overlap."""
    reroutes: int = 0
    """The number of failovers caused by a lost, overdue or draining leading lane."""

    judged: Counter[DraftKind] = field(default_factory=Counter)
    """Verified first candidates by draft source."""
    right: Counter[DraftKind] = field(default_factory=Counter)
    """Committed first candidates by draft source."""
    brought: Counter[DraftKind] = field(default_factory=Counter)
    """Committed drafts of any rank by draft source."""

    scheduled: Counter[tuple[Schedule, ScheduleReason]] = field(default_factory=Counter)
    """The tokens after each request's first, by the schedule under which they were committed."""
    predicted_seconds: float = 0.0
    """The time that was predicted for those tokens."""

    def snapshot(self) -> "Counts":
        return Counts(**{name: copy(getattr(self, name)) for name in self.__slots__})

    def since(self, before: "Counts") -> "Counts":
        """Return the counts since the snapshot `before`. Prompt and cached tokens are those of the latest request."""
        changes = {name: getattr(self, name) - getattr(before, name) for name in self.__slots__}
        return Counts(**changes | {"prompt_tokens": self.prompt_tokens, "cached_tokens": self.cached_tokens})

    def follow(self, choice: ScheduleChoice) -> None:
        """Record a token that was committed under this choice of schedule."""
        self.scheduled[choice.schedule, choice.reason] += 1
        self.predicted_seconds += choice.token_seconds

    def add_run(self, run: RunProgress) -> None:
        """Add what a node that decodes ahead reports of its own frames and drafts."""
        self.frames += run.frames
        self.drafted += run.drafted
        self.wasted += run.wasted
        for source in run.sources:
            self.judged[source.kind] += source.judged
            self.right[source.kind] += source.right
            self.brought[source.kind] += source.brought

    def main_choice(self) -> ScheduleChoice | None:
        """Return the schedule and the reason of the most tokens, with the mean time that was predicted for all tokens."""
        if not self.scheduled:
            return None
        [((schedule, reason), _)] = self.scheduled.most_common(1)
        return ScheduleChoice(schedule, self.predicted_seconds / self.scheduled.total(), reason)

    def decide(self, drafts: Sequence[TreeToken], committed: TreeToken) -> None:
        """Record which of the drafts for one position, if any, was committed."""
        first = min(drafts, key=lambda draft: draft.rank)
        self.judged[first.kind] += 1
        if first is committed:
            self.right[first.kind] += 1
        if committed in drafts:
            self.brought[committed.kind] += 1
