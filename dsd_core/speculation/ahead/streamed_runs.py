"""A client session's handling of runs: when one may begin, the commit of its streamed verdicts, and its renewal."""

from collections.abc import Callable
from dataclasses import dataclass

from dsd_core.speculation.counts import Counts
from dsd_core.speculation.drafting.draft_cache import DraftCacheView
from dsd_core.speculation.events import (
    Action,
    CommittedToken,
    RunProgress,
    Send,
    VerdictsArrived,
)
from dsd_core.speculation.lane import Lane
from dsd_core.speculation.lanes import Lanes
from dsd_core.speculation.session_state import Completion, SessionConfig
from dsd_core.speculation.tree import TokenTree, TreeToken

Advance = Callable[[Completion, TreeToken, CommittedToken], None]
"""The session's function that moves the tip to a committed child."""


@dataclass(frozen=True, slots=True)
class StreamedRuns:
    """The runs of one session. Their choices were made without the session's drafts, so its policy learns nothing."""

    tree: TokenTree
    lanes: Lanes
    counts: Counts
    config: SessionConfig
    draft_cache: DraftCacheView | None

    def may_begin(self, lane: Lane, completion: Completion) -> bool:
        """Whether the lane's own choices are all that the session needs. Replicas and relaxed acceptance need its drafts."""
        is_allowed = lane.has_ids_to_grant and self.config.may_decode_ahead and self.config.lanes == 1
        return is_allowed and completion.relaxed is None and completion.remaining > 1 and not self._repeats_earlier_text()

    def take(
        self, arrived: VerdictsArrived, progress: RunProgress, completion: Completion | None, advance: Advance, now: float
    ) -> list[Action]:
        """Commit the choices of a node that decodes ahead. End its run if another lane has committed another token."""
        lane, tree = self.lanes.get(arrived.lane), self.tree
        run = lane.run_of(arrived.verdicts, progress, now) if lane is not None else None
        if lane is None or run is None or completion is None:
            return []
        self.counts.add_run(progress)
        for verdict, origin in zip(arrived.verdicts, progress.origins, strict=True):
            if completion.finish_reason or tree.tokens[run.position] != run.choice:
                return [Send(lane.id, frame)] if (frame := lane.end_run()) else []
            row = tree.at(run.position)
            lane.adopt(row, verdict, now)
            run.advance(verdict)
            if row is tree.tip:
                if self.draft_cache is not None:
                    self.draft_cache.learn(tree, row, verdict)
                committed = tree.child(row.id, verdict.choice) or tree.add(row.id, verdict.choice)
                advance(completion, committed, CommittedToken(committed.token, origin, verdict, lane.id))
        if progress.is_last:
            lane.run = None
        return []

    def renew_or_end(self, lane: Lane, now: float) -> list[Action]:
        """Renew the leading lane's grant if that is due, or end its run if the session's own drafts would be faster."""
        if lane.should_take_over(now, is_repeating=self._repeats_earlier_text()):
            return self.lanes.end_runs()
        renewal = lane.renew_run()
        return [] if renewal is None else [Send(lane.id, renewal)]

    def _repeats_earlier_text(self) -> bool:
        """Whether the draft cache is likely to know the next tokens, and a node is not."""
        return self.draft_cache is not None and self.draft_cache.repeats_earlier_text(self.tree)
