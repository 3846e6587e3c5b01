"""The search for a span's best layout: a branch and bound over KV cache type, context, prefill batch size and snapshots.

For each candidate, `Packer.fastest` offloads as few weights as it can. The candidate's score, of which the lowest wins, is

    decode time per token at USUAL_DEPTH  *  price of a small batch or few snapshots  *  price of a short context

Times are relative: 1.0 is one layer in the machine's fastest memory. A price is a penalty factor of at least 1, from
`objective.py`. A stage applies it only to its own layers' time, since the other stages of its pipeline do the same.
"""

import math
from dataclasses import dataclass, replace
from itertools import product

from dsd_core.planning.memory import objective
from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.layout import PASS_ROWS, TILE_ROWS, MemoryLayout
from dsd_core.planning.memory.model_parts import ModelParts
from dsd_core.planning.memory.objective import USUAL_DEPTH
from dsd_core.planning.memory.packing import MemoryDemand, Packer
from dsd_core.planning.memory.workload import Workload

F16_MARGINS = {"q8_0": 1.25, "f16": 1 / objective.CONTEXT_SLACK}
"""The multiple of a context that f16 must hold to be scored with it, by the span's last type of KV cache. Free memory differs
between starts, and each change of type makes the prefixes on the disk useless."""


@dataclass(frozen=True, slots=True)
class ScoredLayout:
    layout: MemoryLayout
    priced_time: float
    """The layout's relative time per token, times all prices but that of its context."""
    context_price: float

    @property
    def score(self) -> float:
        return self.priced_time * self.context_price


class LayoutSearch:
    """Searches the layouts of one model for one workload. Each method takes the memory budgets as `hardware`."""

    def __init__(self, parts: ModelParts, workload: Workload, *, may_quantise: bool) -> None:
        self._parts = parts
        self._workload = workload
        self.packers = [Packer(parts)]
        """The packers for the given type of KV cache and, if it may be chosen, for q8_0."""
        if may_quantise and parts.quantised:
            self.packers.append(Packer(parts.quantised, quantises_kv=True))
        self.min_demand = MemoryDemand(workload.least_cells, workload.min_sessions, PASS_ROWS)
        self.smallest_demand = replace(self.min_demand, pass_rows=TILE_ROWS)
        """The user's least context and sessions, with the usual prefill batch and with the smallest."""
        levels = {min(workload.max_context, max(workload.context_length, level)) for level in (*objective.CONTEXT_LEVELS, 0)}
        self._contexts = [workload.given_context] if workload.given_context else sorted(levels, reverse=True)
        has_snapshots = workload.has_snapshots and any(layer.snapshot_bytes for layer in parts.layers)
        self._snapshot_prices = objective.SNAPSHOT_PRICES if has_snapshots else {0: 1.0}
        pairs = product(objective.PASS_PRICES.items(), self._snapshot_prices.items())
        self._options = sorted((row_price * price, rows, snapshots) for (rows, row_price), (snapshots, price) in pairs)
        """The candidates for each context as (price, prefill batch size, snapshots), the cheapest first."""
        self._read_bytes = parts.read_bytes
        self._layer_share = 1 + parts.lm_head_bytes / parts.read_bytes / len(parts.layers)
        """The relative time of a layer with its share of the LM head."""

    def best(self, span: range, hardware: Hardware) -> ScoredLayout | None:
        """Return the layout with the lowest score, or None if the span does not fit in any way."""
        return self.best_with(self._packer_for(span, hardware), span, hardware)

    def _packer_for(self, span: range, hardware: Hardware) -> Packer:
        """Choose the KV cache type. q8_0 changes the logits, so it is used only to reach TARGET_CONTEXT or a given context."""
        if len(self.packers) == 1:
            return self.packers[0]
        plain, quantised = self.packers
        needed = max(objective.TARGET_CONTEXT, self._workload.context_length)
        margin = F16_MARGINS.get(self._workload.last_kv_type, 1.0)
        with_f16 = self.best_with(plain, span, hardware, needed, margin=margin)
        with_q8 = self.best_with(quantised, span, hardware, needed)
        if with_q8 is None or with_f16 is None or not with_q8.layout.gpus:
            return quantised if with_q8 and not with_f16 else plain
        only_q8_reaches_target = with_q8.context_price <= objective.AGENT_SLOWDOWN < with_f16.context_price
        is_q8_better = (only_q8_reaches_target and not with_q8.layout.spills) or with_q8.score < with_f16.score
        return quantised if is_q8_better else plain

    def best_with(
        self, packer: Packer, span: range, hardware: Hardware, max_context: float = math.inf, *, margin: float = 1.0
    ) -> ScoredLayout | None:
        """Return the best layout with one KV cache type, among contexts up to `max_context`, each enlarged by `margin`."""
        if (smallest := packer.fastest(span, hardware, self.smallest_demand)) is None:
            return None
        min_time = self._decode_time(smallest, hardware)
        time_without_spill = self._time_without_spill(span, hardware)
        best, best_score = None, math.inf
        for context in (each for each in self._contexts if each <= max_context):
            context_price = 1.0 if self._workload.given_context else objective.context_price(context)
            if min_time * context_price >= best_score:
                break  # The contexts get ever shorter, and so dearer.
            demand = self._demand_for(context, margin)
            # The smallest batch leaves the most memory for weights, so no layout of this context decodes faster.
            if (fastest := packer.fastest(span, hardware, demand)) is None:
                continue
            lower_bound = self._decode_time(fastest, hardware) * context_price
            for option_price, rows, snapshots in self._options:
                if lower_bound * option_price >= best_score:
                    break
                layout = packer.fastest(span, hardware, MemoryDemand(demand.tokens, demand.sessions, rows, snapshots))
                if layout is None or not _is_spill_justified(layout, context, time_without_spill):
                    continue
                scored = ScoredLayout(layout, self._priced_time(layout, hardware), context_price)
                if scored.score < best_score:
                    best, best_score = scored, scored.score
        return best

    def _demand_for(self, context: int, margin: float) -> MemoryDemand:
        """Return the least demand with which one request may use `context` tokens, times `margin`."""
        least = self.smallest_demand
        if context <= self._workload.context_length and margin <= 1:
            return least
        return MemoryDemand(max(least.tokens, self._workload.cells_for(context, margin)), least.sessions, least.pass_rows)

    def with_upload_passes(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Choose the prefill batch size again, if each large batch copies offloaded weights to the GPU.

        This follows the search, so that a large batch's memory counts against neither a context nor a head. A GPU uploads a
        dense layer in about the time in which it computes PASS_ROWS rows of it, so a few such layers need no larger batch.
        """
        if not layout.uploads or 0 < layout.host_ffn < len(layout.span) / 2:
            return layout
        packer, prices = self.packers[layout.quantises_kv], objective.UPLOAD_PASS_PRICES

        def resized(rows: int) -> MemoryLayout | None:
            return packer.fastest(layout.span, hardware, MemoryDemand(layout.tokens, layout.sessions, rows, layout.snapshots))

        min_time = self._decode_time(resized(TILE_ROWS) or layout, hardware)
        best, best_score = layout, math.inf
        for rows, price in prices.items():
            if min_time * price >= best_score:
                break
            if (each := resized(rows)) and (score := self._decode_time(each, hardware) * price) < best_score:
                best, best_score = each, score
        return best

    def gains_from_head(self, plain: ScoredLayout, drafting: ScoredLayout, hardware: Hardware) -> bool:
        """Return whether a last span's layout with the draft head beats `plain`. It decides that for all stages."""
        span, plain_price = plain.layout.span, plain.context_price
        if drafting.layout.spills and self._time_without_spill(span, hardware):
            plain_price = min(plain_price, objective.AGENT_SLOWDOWN)
        earlier_stages = span.start + self._fixed_time(range(span.start))
        score_with_head = (drafting.priced_time + earlier_stages) * drafting.context_price
        return score_with_head < objective.HEAD_GAIN * (plain.priced_time + earlier_stages) * plain_price

    def surcharge_time(self, layout: MemoryLayout, hardware: Hardware) -> float:
        """Return the relative time that the score adds to a layout's time for all but its context."""
        return round(self._priced_time(layout, hardware) - layout.relative_time - self._fixed_time(layout.span), 6)

    def _time_without_spill(self, span: range, hardware: Hardware) -> float | None:
        """Return the relative time of a whole model that the GPUs can hold, or None for any other span.

        Its owner could run it there at full speed without DSD, so a short context is no reason to spill it.
        """
        if len(span) < len(self._parts.layers) or self._workload.spills_for_head:
            return None
        layouts = (packer.fastest(span, hardware, self.min_demand) for packer in self.packers)
        return next((layout.relative_time for layout in layouts if layout and not layout.spills), None)

    def _fixed_time(self, span: range) -> float:
        """Return the time that does not depend on the layout: a share of the LM head, and attention at USUAL_DEPTH."""
        return len(span) * (self._layer_share - 1) + self.packers[0].attended_bytes(span, USUAL_DEPTH) / self._read_bytes

    def _decode_time(self, layout: MemoryLayout, hardware: Hardware) -> float:
        attention_time = self.packers[layout.quantises_kv].attention_time(layout, hardware, USUAL_DEPTH)
        return layout.relative_time + self._fixed_time(layout.span) + attention_time

    def _priced_time(self, layout: MemoryLayout, hardware: Hardware) -> float:
        price = objective.PASS_PRICES.get(layout.pass_rows, 1.0) * self._snapshot_prices[layout.snapshots]
        return self._decode_time(layout, hardware) * price


def _is_spill_justified(layout: MemoryLayout, context: int, time_without_spill: float | None) -> bool:
    """Return whether a model that fits the GPUs may spill so: only for AGENT_CONTEXT, and at up to AGENT_SLOWDOWN."""
    if time_without_spill is None or not layout.spills:
        return True
    return context >= objective.AGENT_CONTEXT and layout.relative_time <= objective.AGENT_SLOWDOWN * time_without_spill
