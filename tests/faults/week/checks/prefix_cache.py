"""A conversation is still cached, unless a reason from the manual applies."""

from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise

BLOCK_TOKENS = 128
"""The disk cache keeps whole blocks."""
SAVED_AFTER_SECONDS = 10.0
"""A conversation that has been idle for this long is on the disk: three seconds, and a margin for a loaded machine."""
KEPT_DAYS = 6
"""A prefix stays on disk for seven days, and a day of the test has 25 hours."""


@dataclass
class Turn:
    prompt: list
    model: object
    placement: dict
    day: int
    at: float
    route: tuple
    excuse: str = ""


class PrefixCache:
    def __init__(self, household):
        self._household = household
        self._last = {}
        """The last turn of each conversation."""
        self._models = defaultdict(set)
        """The models that each conversation has had."""
        self._placement = {}
        """The layers of each machine after the step before."""

    def violations(self):
        household, happened = self._household, self._household.happened
        self._excuse_losses()
        before, self._placement = self._placement, household.placement
        has_moved = any(before.get(pc, layers) != layers for pc, layers in self._placement.items())
        for reply in happened.replies:
            if reply.usage is None:
                continue
            turn = Turn(reply.prompt, household.model, self._placement, household.day, reply.at, reply.route)
            turn.excuse = "no memory" if happened.is_starved else "other layers" if has_moved else ""
            last, self._last[reply.conversation] = self._last.get(reply.conversation), turn
            cached, models = reply.usage["prompt_tokens_details"]["cached_tokens"], self._models[reply.conversation]
            is_new_to_model = turn.model not in models
            models.add(turn.model)
            if last is None:
                continue
            if is_new_to_model and cached >= BLOCK_TOKENS:
                yield f"a conversation on {reply.conversation.pc} has {cached} tokens cached that {turn.model} has never seen"
            elif cached >= (len(last.prompt) - 1) // BLOCK_TOKENS * BLOCK_TOKENS:
                household.counts["turns cached"] += 1
            elif excuse := self._excuse(last, turn):
                household.counts[f"turns not cached: {excuse}"] += 1
            else:
                yield f"a conversation on {reply.conversation.pc} has {cached} of its {len(last.prompt)} earlier tokens cached"

    def _excuse_losses(self):
        """Excuse the turns that were only in memory: those since the swarm was last idle."""
        for lost_at, cause in self._household.happened.lost_memory:
            earlier = [(began_at, ended_at) for began_at, ended_at in self._household.requests if began_at < lost_at]
            gaps = pairwise([*earlier, (lost_at, lost_at)])
            saved_until = max((idle for (_, idle), (busy, _) in gaps if busy - idle >= SAVED_AFTER_SECONDS), default=0.0)
            for turn in self._last.values():
                if turn.at > saved_until:
                    turn.excuse = f"{cause} before the swarm was idle"

    def _excuse(self, last, turn):
        if last.model is not turn.model:
            return "another model"
        if last.placement != turn.placement:
            return "other layers"
        if last.route != turn.route:
            return "a replica was faster, or awake"
        if turn.day - last.day >= KEPT_DAYS:
            return "a week old"
        return last.excuse
