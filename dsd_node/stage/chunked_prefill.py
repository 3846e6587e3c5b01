"""Chunked prefill: which rows of the waiting prompts a pass takes, and when the decoding sessions get their turn."""

import asyncio
import math
from dataclasses import dataclass, replace
from weakref import WeakKeyDictionary

from dsd_core.speculation.stage_tree import StageTree
from dsd_engine.model.interface import Span, max_pass_rows
from dsd_engine.model.replay import replayer_of
from dsd_node.stage.batch import QueuedFrame
from dsd_node.stage.chunk_sizes import (
    MIN_BUDGET_ROWS,
    MIN_CHUNK_TOKENS,
    PassDemands,
    in_whole_kernels,
    is_worth_finishing,
    prefill_budget,
    turn_rows,
    turn_seconds,
)
from dsd_node.stage.inbox import MAX_QUEUED_BYTES, SharedBytes
from dsd_node.stage.pass_costs import PassCosts
from dsd_node.stage.prefill_costs import PrefillCosts
from dsd_node.stage.prefill_queue import PrefillBacklog, PrefillQueue

DECODING_SECONDS = 2.0
"""A session counts as decoding for this many seconds after it opened or last asked for a token."""


class DecodingSessions:
    """The sessions, by their trees, that have asked for a token lately, and must not wait behind long prefill passes."""

    def __init__(self) -> None:
        self.allocating = 0
        """The sessions that wait for their KV cache. They count as decoding, so that no long pass starts as they open."""
        self._asked_at: WeakKeyDictionary[StageTree, float] = WeakKeyDictionary()

    def add(self, tree: StageTree, now: float) -> None:
        self._asked_at[tree] = now

    def discard(self, tree: StageTree) -> None:
        self._asked_at.pop(tree, None)

    def any_at(self, time: float, besides: StageTree | None = None) -> bool:
        """Return whether a session that is still open was decoding at `time` or later."""
        since = time - DECODING_SECONDS
        return self.allocating > 0 or any(tree is not besides and at >= since for tree, at in self._asked_at.items())


@dataclass(slots=True)
class ChunkedPrefill:
    """The prefill budget of one scheduler. It keeps no reference to the span, whose weights the scheduler must free."""

    prompts: PrefillQueue[QueuedFrame]
    decoding: DecodingSessions
    costs: PassCosts
    prefill_costs: PrefillCosts
    unsent_bytes: SharedBytes
    uses_cpu: bool
    _turn: tuple[float, float] = -math.inf, -math.inf
    """When the latest large pass began, and until when the sessions that it has stalled go before long prompts."""

    def chunk_tokens(self, span: Span, tree: StageTree, prompt: PrefillBacklog | None) -> int:
        if prompt is not None and prompt.is_short:  # Its pass decides whether to cut it.
            return prompt.rows
        return prefill_budget(self.prefill_costs, self._demands(span, tree, prompt), MIN_CHUNK_TOKENS)

    def take(self, span: Span, now: float, decode_rows: int) -> list[QueuedFrame]:
        """Take chunks in order of priority until the pass's budget is spent, and cut the last one to fit.

        A recurrent span computes chunks of unequal length in separate passes. A scrap of a further prompt would cost it a whole
        one, and make rows look so expensive that the next budget shrinks.
        """
        is_held = now < self.held_until(now)
        chunks = [(prompt, chunk) for prompt, chunk in self.prompts.in_order(now) if prompt.is_short or not is_held]
        free_rows = max(MIN_BUDGET_ROWS, max_pass_rows(span) - decode_rows)
        taken: dict[PrefillBacklog, int] = {}
        for prompt, chunk in chunks:
            demands, spent = self._demands(span, chunk.tree, prompt), sum(taken.values())
            budget = min(free_rows, prefill_budget(self.prefill_costs, demands)) - spent
            is_scrap = bool(taken) and replayer_of(span) is not None and len(chunk.frame.nodes) > budget
            if budget < MIN_BUDGET_ROWS or is_scrap:
                break
            if self.uses_cpu:
                whole = in_whole_kernels(self.prefill_costs, decode_rows + spent + budget) - decode_rows - spent
                if prompt.is_short and is_worth_finishing(self.prefill_costs, demands, spent + prompt.rows, spent + budget):
                    whole = prompt.rows
                budget = whole if MIN_BUDGET_ROWS <= whole <= free_rows - spent else budget
            if not chunk.tree.is_indivisible(chunk.frame):
                chunk.frame = replace(chunk.frame, nodes=chunk.frame.nodes[:budget])
            taken[prompt] = len(chunk.frame.nodes)
        self.prompts.take(taken, now)
        for prompt in self.prompts.due_keepalives(now):
            prompt.keep_alive()
        return [chunk for prompt, chunk in chunks if prompt in taken]

    def _demands(self, span: Span, tree: StageTree, prompt: PrefillBacklog | None) -> PassDemands:
        """Describe what a pass with rows of this session has to allow for."""
        others_decode = self.decoding.any_at(asyncio.get_running_loop().time(), besides=tree)
        max_rows = max_pass_rows(span)
        if not span.ends:  # Sessions whose next stage does not read must not pile up large outputs.
            free_rows = max(MAX_QUEUED_BYTES, self.unsent_bytes.free) // (span.hidden_size * span.states.itemsize)
            max_rows = min(max_rows, max(MIN_CHUNK_TOKENS, free_rows))
        decode_seconds = self.costs.typical_seconds if others_decode else None
        if prompt is None:
            return PassDemands(max_rows, decode_seconds, depth=tree.held)
        is_shared, one_row = self.prompts.has_others(prompt), self.costs.one_row_seconds
        return PassDemands(
            max_rows, decode_seconds, is_shared, prompt.prompt_rows, prompt.route, tree.held, one_row, self.uses_cpu
        )

    def held_until(self, now: float) -> float:
        """Return until when it is the decoding sessions' turn. It ends early if they all close."""
        began, until = self._turn
        return until if now < until and self.decoding.any_at(began) else -math.inf

    def begin_turn(self, span: Span, tree: StageTree, prompt: PrefillBacklog, seconds: float, now: float) -> bool:
        """Give the decoding sessions their turn if a long prompt's pass has stalled them. Return whether it has begun."""
        if prompt.is_short:
            return False
        demands = replace(self._demands(span, tree, prompt), decode_seconds=self.costs.typical_seconds)
        if not (self.decoding.any_at(now - seconds) and turn_rows(self.prefill_costs, demands)):
            return False
        self._turn = now - seconds, now + turn_seconds(seconds, prompt.route)
        return True
