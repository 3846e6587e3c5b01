"""The search for a span's layout with the lowest score (`objective.py`).

Its candidates are each type of KV cache, level of context, pass size and number of snapshots. A stage of a pipeline pays the
prices only on its own layers' time, since the other stages pay theirs. If the winner uploads weights, its pass size
is then scored again, so that what large passes cost counts against neither a context nor a head.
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
    units: float
    """Its time per token in layer units, with all prices but that of its context."""
    context_price: float

    @property
    def score(self) -> float:
        return self.units * self.context_price


class LayoutSearch:
    def __init__(self, parts: ModelParts, workload: Workload, *, may_quantise: bool) -> None:
        self._parts = parts
        self._workload = workload
        self.packers = [Packer(parts)]
        """One for the given type of KV cache, and one for q8_0 if that may be chosen."""
        if may_quantise and parts.quantised:
            self.packers.append(Packer(parts.quantised, quantises_kv=True))
        self.least = MemoryDemand(workload.least_cells, workload.min_sessions, PASS_ROWS)
        self.smallest = replace(self.least, pass_rows=TILE_ROWS)
        """The demand that needs the least memory."""
        levels = {min(workload.max_context, max(workload.context_length, level)) for level in (*objective.CONTEXT_LEVELS, 0)}
        self._contexts = [workload.given_context] if workload.given_context else sorted(levels, reverse=True)
        has_snapshots = workload.has_snapshots and any(layer.snapshot_bytes for layer in parts.layers)
        self._snapshot_prices = objective.SNAPSHOT_PRICES if has_snapshots else {0: 1.0}
        pairs = product(objective.PASS_PRICES.items(), self._snapshot_prices.items())
        self._options = sorted((row_price * price, rows, snapshots) for (rows, row_price), (snapshots, price) in pairs)
        """The price, the rows and the snapshots of each candidate for a context, the cheapest first."""
        self._read_bytes = parts.read_bytes
        self._layer_share = 1 + parts.lm_head_bytes / parts.read_bytes / len(parts.layers)
        """The layer units of a layer with its share of the LM head."""

    def best(self, span: range, hardware: Hardware) -> ScoredLayout | None:
        """Return the layout with the lowest score, or None if the span does not fit in any way."""
        return self.best_with(self._packer_for(span, hardware), span, hardware)

    def _packer_for(self, span: range, hardware: Hardware) -> Packer:
        """Choose the type of KV cache. q8_0 changes the logits, so it buys only TARGET_CONTEXT, or what the user asks for."""
        if len(self.packers) == 1:
            return self.packers[0]
        plain, quantised = self.packers
        needed = max(objective.TARGET_CONTEXT, self._workload.context_length)
        rival = self.best_with(plain, span, hardware, needed, margin=F16_MARGINS.get(self._workload.last_kv_type, 1.0))
        other = self.best_with(quantised, span, hardware, needed)
        if other is None or rival is None or not other.layout.gpus:
            return quantised if other and not rival else plain
        saves_target = not other.layout.spills and other.context_price <= objective.AGENT_SLOWDOWN < rival.context_price
        return quantised if saves_target or other.score < rival.score else plain

    def best_with(
        self, packer: Packer, span: range, hardware: Hardware, longest: float = math.inf, *, margin: float = 1.0
    ) -> ScoredLayout | None:
        """Return the best layout with one type of KV cache, among contexts up to `longest`. `margin` multiplies each."""
        if (smallest := packer.fastest(span, hardware, self.smallest)) is None:
            return None
        least_units = self._deep_units(smallest, hardware)
        most_units = self._unspilled_units(span, hardware)
        best, below = None, math.inf
        for context in (each for each in self._contexts if each <= longest):
            price = 1.0 if self._workload.given_context else objective.context_price(context)
            if least_units * price >= below:
                break
            is_least = context <= self._workload.context_length and margin <= 1
            cells = self.least.tokens if is_least else max(self.least.tokens, self._workload.cells_for(context, margin))
            # No layout of this context is faster than the one that needs the least memory.
            if (bound := packer.fastest(span, hardware, MemoryDemand(cells, self.least.sessions, TILE_ROWS))) is None:
                continue
            bound_score = self._deep_units(bound, hardware) * price
            for further_price, rows, snapshots in self._options:
                if bound_score * further_price >= below:
                    break
                layout = packer.fastest(span, hardware, MemoryDemand(cells, self.least.sessions, rows, snapshots))
                if layout is None or not _is_within(layout, context, most_units):
                    continue
                if (scored := ScoredLayout(layout, self._priced_units(layout, hardware), price)).score < below:
                    best, below = scored, scored.score
        return best

    def with_upload_passes(self, layout: MemoryLayout, hardware: Hardware) -> MemoryLayout:
        """Return the layout with the best pass size for its uploads, if it has any.

        A GPU uploads a dense layer in about the time in which it computes PASS_ROWS rows of it. So a few of them cost little.
        """
        if not layout.uploads or 0 < layout.host_ffn < len(layout.span) / 2:
            return layout
        packer, prices = self.packers[layout.quantises_kv], objective.UPLOAD_PASS_PRICES

        def resized(rows: int) -> MemoryLayout | None:
            return packer.fastest(layout.span, hardware, MemoryDemand(layout.tokens, layout.sessions, rows, layout.snapshots))

        least_units = self._deep_units(resized(TILE_ROWS) or layout, hardware)
        best, below = layout, math.inf
        for rows, price in prices.items():
            if least_units * price >= below:
                break
            if (each := resized(rows)) and (score := self._deep_units(each, hardware) * price) < below:
                best, below = each, score
        return best

    def gains_from_head(self, plain: ScoredLayout, drafting: ScoredLayout, hardware: Hardware) -> bool:
        """Return whether a last span's layout with the draft head beats `plain`. It decides that for all stages."""
        span, plain_price = plain.layout.span, plain.context_price
        if drafting.layout.spills and self._unspilled_units(span, hardware):
            plain_price = min(plain_price, objective.AGENT_SLOWDOWN)
        others = span.start + self._fixed_units(range(span.start))
        return (drafting.units + others) * drafting.context_price < objective.HEAD_GAIN * (plain.units + others) * plain_price

    def surcharge_time(self, layout: MemoryLayout, hardware: Hardware) -> float:
        """Return the layer units that the score adds to a layout's time for all but its context."""
        return round(self._priced_units(layout, hardware) - layout.relative_time - self._fixed_units(layout.span), 6)

    def _unspilled_units(self, span: range, hardware: Hardware) -> float | None:
        """Return the layer units of a whole model that the GPUs can hold, or None for any other span.

        Its owner could run it there at full speed without DSD, so a short context is no reason to spill it.
        """
        if len(span) < len(self._parts.layers) or self._workload.spills_for_head:
            return None
        layouts = (packer.fastest(span, hardware, self.least) for packer in self.packers)
        return next((layout.relative_time for layout in layouts if layout and not layout.spills), None)

    def _fixed_units(self, span: range) -> float:
        """Return what any layout takes besides its layers' weights: a share of the LM head, and attention at USUAL_DEPTH."""
        return len(span) * (self._layer_share - 1) + self.packers[0].attended_bytes(span, USUAL_DEPTH) / self._read_bytes

    def _deep_units(self, layout: MemoryLayout, hardware: Hardware) -> float:
        attention_time = self.packers[layout.quantises_kv].attention_time(layout, hardware, USUAL_DEPTH)
        return layout.relative_time + self._fixed_units(layout.span) + attention_time

    def _priced_units(self, layout: MemoryLayout, hardware: Hardware) -> float:
        price = objective.PASS_PRICES.get(layout.pass_rows, 1.0) * self._snapshot_prices[layout.snapshots]
        return self._deep_units(layout, hardware) * price


def _is_within(layout: MemoryLayout, context: int, unspilled_units: float | None) -> bool:
    """Return whether a layout keeps to `_unspilled_units`. Only the context of agents is worth a spill."""
    if unspilled_units is None or not layout.spills:
        return True
    return context >= objective.AGENT_CONTEXT and layout.relative_time <= objective.AGENT_SLOWDOWN * unspilled_units
