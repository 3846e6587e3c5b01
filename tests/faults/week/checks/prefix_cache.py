"""A conversation is still cached, unless a reason from the manual applies."""

import time
from collections import defaultdict
from dataclasses import dataclass

BLOCK_TOKENS = 128
"""The disk cache keeps whole blocks."""
SAVED_AFTER_SECONDS = 10.0
"""A conversation that has been idle for this long is on the disk: three seconds, and a margin for a loaded machine."""
KEPT_DAYS = 6
"""It stays there for seven days, and a day of the test has 25 hours."""


@dataclass
class Turn:
    prompt: list
    model: object
    placement: dict
    day: int
    at: float
    excuse: str = ""


class PrefixCache:
    def __init__(self, household):
        self._household = household
        self._last = {}
        """The last turn of each conversation."""
        self._models = defaultdict(set)
        """The models that each conversation has had."""

    def violations(self):
        household, happened = self._household, self._household.happened
        self._excuse_losses()
        for reply in happened.replies:
            if reply.usage is None:
                continue
            turn = Turn(reply.prompt, household.model, household.placement, household.day, time.monotonic())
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
        self._excuse_losses()

    def _excuse_losses(self):
        household, happened = self._household, self._household.happened
        for turn in self._last.values():
            if happened.killed_at and happened.killed_at - household.asked_at < SAVED_AFTER_SECONDS:
                turn.excuse = "a kill before the swarm was idle"
            if happened.starved:
                turn.excuse = "no memory"

    def _excuse(self, last, turn):
        if last.model is not turn.model:
            return "another model"
        if last.placement != turn.placement:
            return "other layers"
        if turn.day - last.day >= KEPT_DAYS:
            return "a week old"
        return last.excuse
