"""What a forward pass costs at each stage and at the drafter, measured here or assumed for a GPU, and what DSD adds."""

import json
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

from dsd_client.emulation.local_swarm import spans
from dsd_core.backends.find import find_model
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.costs import CostCurve
from dsd_core.decoding.frames import Frame, FrameRow
from dsd_core.decoding.ids import ROOT, TokenId, TreeTokenId
from dsd_core.decoding.stage_tree import StageTree
from dsd_core.model.interface import Span, TreeRows, compute_alone

STAGES = 3
ROW_COUNTS = (1, 2, 3, 4, 5, 6, 7, 8, 12, 16, 32)
CONTEXT_TOKENS = 128
"""The length of the prefill that is measured, and of the context behind every decode pass."""
MIN_PREFILL_ROWS = 8
"""Fewer rows without logits than this are priced as decode rows."""
REPEATS = 5


@dataclass(frozen=True, slots=True)
class SpanCost:
    """The cost of one stage, or of the whole drafter."""

    decode: CostCurve
    prefill_row_seconds: float

    def seconds(self, frame: Frame) -> float:
        prefill_rows = sum(not node.wants_verdict for node in frame.nodes)
        if prefill_rows < MIN_PREFILL_ROWS:
            return self.decode.seconds(len(frame.nodes))
        return prefill_rows * self.prefill_row_seconds + self.decode.seconds(max(1, len(frame.nodes) - prefill_rows))

    @classmethod
    def from_json(cls, fields: Any) -> "SpanCost":
        return cls(CostCurve(tuple(map(tuple, fields["decode"]["points"]))), fields["prefill_row_seconds"])


@dataclass(frozen=True, slots=True)
class Overhead:
    """What DSD costs beside forward passes, in seconds."""

    hop_seconds: float
    """To encode a frame, pass it through gRPC and TLS, and hand it to the next worker or to the session."""
    step_seconds: float
    """The client's controller, per draft result or message of verdicts."""
    greedy_seconds: Sequence[float]
    """To choose from one row of logits, without and with its top tokens."""
    sampled_seconds: Sequence[float]
    """The same above temperature 0."""

    def sampling_seconds(self, rule: ChoiceRule) -> float:
        return (self.sampled_seconds if rule.params.temperature else self.greedy_seconds)[rule.top_count > 0]


NO_OVERHEAD = Overhead(0.0, 0.0, (0.0, 0.0), (0.0, 0.0))
TYPICAL_OVERHEAD = Overhead(1.7e-3, 1.2e-3, (0.03e-3, 0.37e-3), (0.38e-3, 0.37e-3))
"""Measured with the pair `main` on the machine of BENCHMARKS.md. It applies until the step `costs` has run."""


@dataclass(frozen=True, slots=True)
class Costs:
    """The costs of a pair of models, when each process has a machine to itself."""

    stages: Sequence[SpanCost]
    drafter: SpanCost | None
    overhead: Overhead = TYPICAL_OVERHEAD

    def write(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self)) + "\n")

    @classmethod
    def read(cls, path: Path) -> "Costs":
        fields = json.loads(path.read_text())
        drafter = SpanCost.from_json(fields["drafter"]) if fields["drafter"] else None
        overhead = Overhead(**fields["overhead"]) if "overhead" in fields else TYPICAL_OVERHEAD
        return cls([SpanCost.from_json(stage) for stage in fields["stages"]], drafter, overhead)


GPU_LIKE = Costs(
    stages=[SpanCost(CostCurve(((1, 5.25e-3), (32, 13e-3))), prefill_row_seconds=0.25e-3)] * STAGES,
    drafter=SpanCost(CostCurve(((1, 2e-3), (8, 3.4e-3))), prefill_row_seconds=0.05e-3),
)
"""Assumed, as in the `gpu_like` benchmark: 5 + 0.25 n ms for n rows at a stage, and 2 ms for a draft step."""


def load_whole(name: str) -> Span:
    model = find_model(name)
    return model.runtime().load(range(model.shape.num_layers))


def measure_costs(target: str, drafter: str | None, stages: int = STAGES) -> Costs:
    """Time passes through the target's stages and through the drafter. The machine must be otherwise idle."""
    return Costs(_measure_model(target, stages), _measure_model(drafter, 1, is_drafter=True)[0] if drafter else None)


def _measure_model(name: str, stages: int, *, is_drafter: bool = False) -> list[SpanCost]:
    model = find_model(name)
    runtime = model.runtime()
    layers = [range(*map(int, span.split(":"))) for span in spans(model.shape.num_layers, stages)]
    with ExitStack() as stack:
        loaded = [stack.enter_context(closing(runtime.load(each))) for each in layers]
        if is_drafter:
            loaded[0].use_few_cores()
        pipeline = _TimedPipeline(loaded)
        pipeline.run(1)  # The first pass pages the weights in.
        prefill = pipeline.run(CONTEXT_TOKENS, is_prefill=True)
        # Row counts take turns, so that a slow second does not bend the curve.
        sweeps = [{rows: pipeline.run(rows) for rows in ROW_COUNTS} for _ in range(REPEATS)]
    costs = []
    for stage in range(stages):
        points = tuple((rows, median(sweep[rows][stage] for sweep in sweeps)) for rows in ROW_COUNTS)
        costs.append(SpanCost(CostCurve(points), prefill[stage] / CONTEXT_TOKENS))
    return costs


class _TimedPipeline:
    """One request on spans that compute one after the other."""

    def __init__(self, stages: Sequence[Span]) -> None:
        capacity = CONTEXT_TOKENS + 2 * max(ROW_COUNTS)
        self._stages = [(span, span.reserve(capacity)) for span in stages]
        self._tree = StageTree(capacity)
        self._ids = map(TreeTokenId, count(1))
        self._context = ROOT

    def run(self, rows: int, *, is_prefill: bool = False) -> list[float]:
        """Return each stage's seconds for a chain of rows. A prefill extends the context; other rows are dropped again."""
        nodes: list[FrameRow] = []
        for row in range(rows):
            parent = nodes[-1].id if nodes else self._context
            nodes.append(FrameRow(next(self._ids), parent, TokenId(100 + row), not is_prefill or row == rows - 1))
        if is_prefill:
            self._context = nodes[-1].id
        frame = Frame(tuple(nodes), keep=self._context if is_prefill else nodes[0].id)
        self._tree.register(frame)
        placement, hidden, seconds = self._tree.place(frame), None, []
        for span, memory in self._stages:
            began = time.perf_counter()
            hidden = compute_alone(span, TreeRows.placed(memory, frame, placement, hidden)).hidden
            seconds.append(time.perf_counter() - began)
        return seconds
