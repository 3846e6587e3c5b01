"""Warm-start state for new sessions: pipeline timings shared by all callers, and draft statistics per caller."""

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable

from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.streaming import WarmState

PipelineKey = tuple[Hashable, ...]
"""A cache key made of a pipeline's stages, their spans and the speculation settings."""

MAX_PIPELINES = 16
"""The maximum number of pipelines whose timings are kept between conversations."""
MAX_WARM_STARTS = 64
"""The maximum number of (pipeline, caller) entries. The least recently used one is evicted."""
MAX_CONCURRENT_STATES = 8
"""The most states of one entry. Each of a caller's concurrent sessions needs its own."""


class WarmStartCache:
    """An LRU cache of warm-start state. Acceptance rates reveal something about a caller's output, so they are never shared."""

    def __init__(self) -> None:
        self._of_callers: OrderedDict[tuple[PipelineKey, str], deque[WarmState]] = OrderedDict()
        self._of_stages: OrderedDict[PipelineKey, Estimates] = OrderedDict()

    def __len__(self) -> int:
        """Return the number of stored (pipeline, caller) entries."""
        return len(self._of_callers)

    def take(self, pipeline: PipelineKey, caller: str, begin: Callable[[], WarmState]) -> WarmState:
        """Remove and return a caller's state, or create it with `begin`. One session owns it until `give_back`."""
        if states := self._of_callers.get((pipeline, caller)):
            return states.pop()
        state, of_stages = begin(), self._of_stages.get(pipeline)
        if of_stages is not None:
            state.estimates = of_stages.without_drafts()
        return state

    def give_back(self, pipeline: PipelineKey, caller: str, state: WarmState) -> None:
        """Store a state under the pipeline that it describes, which after a failover is not the one that it was taken for."""
        for outdated in [key for key, estimates in self._of_stages.items() if estimates is state.estimates]:
            del self._of_stages[outdated]
        self._of_callers.setdefault((pipeline, caller), deque(maxlen=MAX_CONCURRENT_STATES)).append(state)
        self._of_callers.move_to_end((pipeline, caller))
        if state.estimates.known:
            self._of_stages[pipeline] = state.estimates
            self._of_stages.move_to_end(pipeline)
        if len(self._of_callers) > MAX_WARM_STARTS:
            self._of_callers.popitem(last=False)
        if len(self._of_stages) > MAX_PIPELINES:
            self._of_stages.popitem(last=False)
