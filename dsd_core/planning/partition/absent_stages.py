"""The stages that a node has lost, for how long, and the price of a split without them. A gossip round counts as a second."""

import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass

from dsd_core.planning.absence import MAX_ABSENCE_SECONDS, is_worth_waiting
from dsd_core.planning.memory.tiers import span_tables
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.partition.outlook import LONG_CACHE_SECONDS
from dsd_core.planning.partition.split_choice import LOAD_BYTES_PER_SECOND, RELOAD_SECONDS
from dsd_core.planning.partition.splits import Split

REBOOT_SECONDS = 120.0
"""A node that announces its stop will be away for at least this long, so a move that is cheaper begins while it serves."""
AGREEMENT_SECONDS = 15.0
"""The time of a move besides its reload: its nodes agree by gossip, and clients find the new pipeline."""


@dataclass(frozen=True, slots=True)
class Price:
    """The cost of a move, in seconds."""

    download: float
    interruption: float
    """The reloads, and the prefills of the cached conversations."""
    context: float
    """The share of the context length that is lost, as that share of the longest wait."""

    @property
    def total(self) -> float:
        return self.download + self.interruption + self.context


class AbsentStages:
    """One node's memory of the stages that it relies on. Call `observe` in every round."""

    def __init__(self, num_layers: int) -> None:
        self._num_layers = num_layers
        self._stages: dict[str, tuple[SpanHolder, float]] = {}
        """The latest record of each stage, with the time at which it last counted as one."""
        self._present: Sequence[SpanHolder] = ()
        self._away: dict[str, float] = {}
        """The absence of each stage that is missing, leaving or flapping."""
        self._stopped: Set[str] = frozenset()

    def observe(
        self, members: Sequence[SpanHolder], stages: Set[str], flapping: Mapping[str, float], given_up: Set[str], now: float
    ) -> None:
        """Note the `stages` that serve now. `flapping` has the sums of recent outages, and nobody waits for `given_up`."""
        present = {each.peer: each for each in members if each.is_serving or each.next_span}  # A restart ends with its load.
        staying = present.keys() & (stages or self._stages.keys())  # Without a pipeline, the survivors remain its stages.
        self._stages |= {peer: (present[peer], now) for peer in sorted(staying)}
        for peer, (_, at) in list(self._stages.items()):
            if peer in given_up or not is_worth_waiting(now - at):
                del self._stages[peer]
        self._away = {
            peer: max(
                0.0 if peer in present else now - at, flapping.get(peer, 0.0), REBOOT_SECONDS if stage.is_leaving else 0.0
            )
            for peer, (stage, at) in self._stages.items()
            if peer not in present or peer in flapping or stage.is_leaving
        }
        self._present = [each for each in members if each.peer not in self._away and each.peer not in given_up]

    @property
    def are_expected(self) -> bool:
        """Whether a stage may still return, which would undo an optional move."""
        return any(map(is_worth_waiting, self._away.values()))

    def note_stopped(self, peers: Set[str]) -> None:
        """Note the peers that have left after announcing it."""
        self._stopped = peers

    @property
    def have_all_stopped(self) -> bool:
        """Whether each absent stage has announced its stop."""
        return all(peer in self._stopped or self._stages[peer][0].is_leaving for peer in self._away)

    def are_spares(self, movers: Sequence[SpanHolder]) -> bool:
        """Return whether `movers` cache no long conversation, and the absent stages would find a pipeline without them."""
        moving = {mover.peer for mover in movers}
        others = [each for each in self._present if each.peer not in moving] + [self._stages[peer][0] for peer in self._away]
        is_complete = Connections(self._num_layers, (each.span for each in others)).has_pipeline
        return is_complete and all(mover.cache_seconds < LONG_CACHE_SECONDS for mover in movers)

    def are_worth_waiting_for(self, price_seconds: float, needed: Sequence[SpanHolder]) -> bool:
        """Return whether the stages worth this wait would complete a pipeline. `needed` nodes count even if they flap."""
        awaited = [self._stages[peer][0] for peer, away in self._away.items() if is_worth_waiting(away, price_seconds)]
        pipelines = Connections(self._num_layers, (each.span for each in (*self._present, *needed, *awaited)))
        return any(each.span in pipelines for each in awaited)

    def price_of(self, split: Split, movers: Sequence[SpanHolder]) -> Price:
        """Return what it costs that `movers` take their parts of `split`. They work at the same time."""
        download = reload = 0.0
        for mover in movers:
            span = split.spans[mover.peer]
            download = max(download, mover.download_seconds(len(set(span) - set(mover.span))))
            reload = max(reload, RELOAD_SECONDS + len(span) * mover.layer_bytes / LOAD_BYTES_PER_SECOND)
        stages = [stage for stage, _ in self._stages.values()]
        prefill = max((stage.cache_seconds for stage in stages), default=0.0)
        times = 2 if any(mover.peer in self._stages for mover in movers) else 1  # A stage would move back, but a spare stays.
        context = min((self._context_of(stage) for stage in stages), default=math.inf)
        lost_share = 1 - split.context / context if split.context < context < math.inf else 0.0
        return Price(download, times * (AGREEMENT_SECONDS + reload + prefill), lost_share * MAX_ABSENCE_SECONDS)

    def _context_of(self, stage: SpanHolder) -> float:
        return float(span_tables(stage.profile, self._num_layers)[1][stage.span.start, stage.span.stop])
