"""Measure how compressed activations change a model's output, and the audit tolerance that they need.

    python -m benchmarks activations [--model NAME|DIR|FILE] [--stages N] [--tokens N] [--text FILE]

Each format is compared with uncompressed activations at every position of a text. The noise floor is the uncompressed
pipeline fed in smaller frames, as speculation does.
"""

import argparse
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from benchmarks.acceptance.margins import RULES
from dsd_client.emulation.local_swarm import spans
from dsd_core.speculation.audit import (
    CHECKED_CANDIDATES,
    Severity,
    edge_arithmetic,
    near_cuts,
    severity,
    severity_at_edge,
    tolerance_nats,
)
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import ROOT
from dsd_core.speculation.sampling.coupling import indices_of_best
from dsd_core.speculation.sampling.sampling import SamplingParams, log_probs
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_core.wire.activations import Activations, compress, decompress
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Model, Span, TreeRows, compute_alone
from dsd_engine.weights import toy_model
from dsd_node.node_config import parse_layers

CONTEXT_TOKENS, FRAME_ROWS, SMALL_FRAME_ROWS = 256, 128, 15
TEXT = Path(__file__).parents[2] / "docs" / "DESIGN.md"


@dataclass
class Deviation:
    """The differences between one format and the reference. Each list has an entry per position, in nats."""

    activations: Activations
    arithmetic: str
    divergences: list[float] = field(default_factory=list)
    gaps: list[float] = field(default_factory=list)
    """How far the greedy choice is behind that of the reference, which is what an audit tests."""
    shifts: list[float] = field(default_factory=list)
    """The largest change in the distance between two of the likeliest tokens. It bounds the gap for any seed."""
    failed_audits: int = 0
    """The choices, under each of RULES, that an audit by the reference would reject."""

    def add(self, logits: NDArray[np.float32], reference: NDArray[np.float32], history: NDArray[np.int64]) -> None:
        ours, theirs = log_probs(logits, 0.0), log_probs(reference, 0.0)
        self.divergences.append(float(np.exp(theirs) @ (theirs - ours)))
        self.gaps.append(float(theirs.max() - theirs[ours.argmax()]))
        self.shifts.append(float(np.ptp((ours - theirs)[indices_of_best(theirs, CHECKED_CANDIDATES)])))

        def choose(scores: NDArray[np.float32], params: SamplingParams) -> Verdict:
            rule = ChoiceRule(params, top_count=CHECKED_CANDIDATES)
            return verdict(ROOT, scores, rule, position=len(history), history=history)

        edges = edge_arithmetic(self.arithmetic, [self.activations])
        for params in RULES:
            claimed, tolerance = choose(logits, params).choice, self.tolerance(params)
            found = severity(claimed, choose(reference, params), tolerance)
            if found > Severity.TIE and (cuts := near_cuts(params, edges, tolerance)):
                found = severity_at_edge(claimed, choose(reference, cuts[0]), choose(reference, cuts[1]), tolerance, edges)
            self.failed_audits += found > Severity.TIE

    def tolerance(self, params: SamplingParams) -> float:
        return tolerance_nats([self.arithmetic], params, [self.activations])


def measure(model: Model, stages: int, tokens: Sequence[int]) -> list[Deviation]:
    """Return the deviation of each format. That of fp32 is the noise floor."""
    with ExitStack() as loaded:
        runtime, layers = model.runtime("cpu"), map(parse_layers, spans(model.shape.num_layers, stages))
        pipeline = [loaded.enter_context(closing(runtime.load(each))) for each in layers]
        found = [Deviation(activations, model.arithmetic or runtime.dtype.value) for activations in Activations]
        for start in range(0, len(tokens), CONTEXT_TOKENS):
            text = np.array(tokens[start : start + CONTEXT_TOKENS], dtype=np.int64)
            reference = pipeline_logits(pipeline, text, Activations.FP32, FRAME_ROWS)
            for deviation in found:
                rows = SMALL_FRAME_ROWS if deviation.activations is Activations.FP32 else FRAME_ROWS
                for position, logits in enumerate(pipeline_logits(pipeline, text, deviation.activations, rows)):
                    deviation.add(logits, reference[position], text[: position + 1])
        return found


def pipeline_logits(
    pipeline: Sequence[Span], text: NDArray[np.int64], activations: Activations, rows: int
) -> NDArray[np.float32]:
    """Return the logits [len(text), vocab] from a pipeline that is fed frames of `rows` tokens."""
    logits = []
    with ExitStack() as reserved:
        caches = [reserved.enter_context(closing(span.reserve(len(text)))) for span in pipeline]
        for start in range(0, len(text), rows):
            at, hidden = np.arange(start, min(start + rows, len(text)), dtype=np.int64), None
            for span, cache in zip(pipeline, caches, strict=True):
                output = compute_alone(span, TreeRows(cache, at + 1, at, at, (), text[at], hidden, range(len(at))))
                if output.scores is not None:
                    logits.append(output.scores.copy())
                elif output.hidden is not None:
                    sent = compress(output.hidden, activations)
                    hidden = decompress(sent, activations, rows=len(at), width=output.hidden.width, dtype=span.states)
    return np.concatenate(logits)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=str(toy_model.TARGET), help="Target model.")
    parser.add_argument("--stages", type=int, default=4, help="Pipeline stages.")
    parser.add_argument("--tokens", type=int, default=1024, help="Positions to compare.")
    parser.add_argument("--text", type=Path, default=TEXT, help="A text file [default: docs/DESIGN.md].")
    given = parser.parse_args(arguments)
    model = find_model(given.model)
    tokens = model.tokenizer().encode(given.text.read_text())[: given.tokens]
    columns = "top-1", "mean KL", "max KL", "max gap", "max shift", "tolerance", "failed audits"
    table = Table("", *columns, title=f"{len(tokens)} positions on {given.stages} stages, nats")
    for found in measure(model, given.stages, tokens):
        nats = np.mean(found.divergences), *map(max, (found.divergences, found.gaps, found.shifts))
        table.add_row(
            "noise floor" if found.activations is Activations.FP32 else found.activations,
            f"{found.gaps.count(0) / len(tokens):.2%}",
            *(f"{value:.2g}" for value in nats),
            f"{found.tolerance(SamplingParams()):g}",
            f"{found.failed_audits} of {len(RULES) * len(tokens)}",
        )
    Console().print(table)
