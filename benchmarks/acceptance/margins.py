"""Calibrate the audit tolerance from the numerical differences between honest nodes.

    python -m benchmarks margins [--model NAME|DIR|FILE] [--blocks N] [--dtypes fp32 bf16] [--beside 0 2] [--text FILE]
                                 [--context N] [--out DIR]

The claimant computes a text in frames of 1 to 16 tokens, alone or batched with other sessions. The checker recomputes it in
frames of 128, as an audit does. With a GPU, each side also runs there. A block is `BLOCK_TOKENS` choices. The tolerance d is
the 99.99th percentile of the score gaps. The near-tie threshold should cover the claimant's margin wherever the checker
disagrees.
"""

import argparse
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from random import Random

import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from dsd_client.swarm.session.setup import NEAR_TIE_NATS
from dsd_core.speculation.audit import AUDIT_TOLERANCE_NATS, BLOCK_TOKENS, Severity, near_cuts, severity, severity_at_edge
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_core.wire.codec import JUDGED_TOP_COUNT
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Model, Output, Span, TreeRows
from dsd_engine.model.memory_options import KV_CACHE_BITS, MemoryOptions
from dsd_engine.weights import toy_model
from dsd_engine.weights.toy_model.word_problems import DataSplit, draw

TEXT_TOKENS = 512
MAX_FRAME, CHECKED_FRAME = 16, 128
PREFILLED_TOKENS = 64
"""Tokens that each other session has prefilled before the claimant's session starts."""
PERCENTILE = 99.99
RULES = (
    SamplingParams(),
    SamplingParams(temperature=0.9, seed=1),
    SamplingParams(temperature=0.9, top_p=0.95, seed=2),
    SamplingParams(temperature=0.7, top_k=40, repetition_penalty=1.1, seed=3),
)


@dataclass
class Margins:
    """Audit statistics for one dtype, one pair of devices and `beside` other sessions in the claimant's batch."""

    dtype: str
    devices: str
    beside: int
    tolerance: float
    """The audit tolerance d currently in use, in nats."""
    near_tie: float
    """The margin in nats below which clients currently count a near tie."""
    behind: list[float] = field(default_factory=list)
    """The score gap in nats between each claimed token and the checker's choice; 0 where they agree."""
    preferred: list[float] = field(default_factory=list)
    """The claimant's margin in nats at each position where the checker disagrees."""
    near_ties: int = 0
    """The number of choices that a client would count as near ties."""
    left_out: int = 0
    """The number of claimed tokens missing from the checker's top tokens, for example at the top-p cutoff."""
    at_an_edge: int = 0
    """The number of choices that are ties only once the audit shifts the top-k or top-p cutoff.

    They are excluded from `behind`.
    """
    blocks: Counter[str] = field(default_factory=Counter)
    """The number of blocks at each worst audit severity."""

    def add(self, claimed: Sequence[Verdict], own: Sequence[Verdict], near: Sequence[Sequence[Verdict]]) -> None:
        """Compare claims with the checker's verdicts.

        `near` holds those for a tighter and a looser top-k/top-p cutoff, if any.
        """
        self.near_ties += sum(claim.margin < self.near_tie for claim in claimed)
        self.preferred += [claim.margin for claim, check in zip(claimed, own, strict=True) if claim.choice != check.choice]
        claims = [claim.choice for claim in claimed]
        found = [severity(*pair, self.tolerance) for pair in zip(claims, own, strict=True)]
        for at, claim in enumerate(claims):
            is_behind = found[at] > Severity.TIE
            if is_behind and near:
                fewer, more = near
                found[at] = severity_at_edge(claim, fewer[at], more[at], self.tolerance, self.dtype)
            self._note(claim, own[at], at_an_edge=is_behind and found[at] is Severity.TIE)
        worst = [max(found[start : start + BLOCK_TOKENS]) for start in range(0, len(found), BLOCK_TOKENS)]
        self.blocks.update(level.name for level in worst)

    def _note(self, claim: TokenId, check: Verdict, *, at_an_edge: bool) -> None:
        behind = _behind(claim, check)
        self.left_out += behind is None
        self.at_an_edge += at_an_edge
        self.behind += [] if behind is None or at_an_edge else [behind]

    @property
    def choices(self) -> int:
        return BLOCK_TOKENS * self.blocks.total()

    @property
    def differing(self) -> int:
        return sum(behind > 0 for behind in self.behind) + self.at_an_edge

    @property
    def calibrated(self) -> float:
        return float(np.percentile(self.behind, PERCENTILE))

    @property
    def uncounted(self) -> int:
        """The number of disagreements that a client would not have counted as near ties."""
        return sum(margin >= self.near_tie for margin in self.preferred)

    def as_json(self) -> dict[str, object]:
        edges = {"left_out": self.left_out, "at_an_edge": self.at_an_edge}
        counts = {"blocks": dict(self.blocks), "choices": self.choices} | edges
        nats = {"tolerance": self.tolerance, "calibrated": self.calibrated, "most": max(self.behind)}
        behind = sorted(behind for behind in self.behind if behind)
        ties = {"near_tie": self.near_tie, "near_ties": self.near_ties, "preferred": sorted(self.preferred)}
        named = {"dtype": self.dtype, "devices": self.devices, "beside": self.beside}
        return named | counts | nats | ties | {"differing": self.differing, "behind": behind}


def _behind(claim: TokenId, check: Verdict) -> float | None:
    scores = {candidate.token: candidate.score for candidate in check.top}
    return check.top[0].score - scores[claim] if claim in scores else None


def measure(
    model: Model,
    dtype: str,
    blocks: int,
    *,
    devices: tuple[str, str] = ("cpu", "cpu"),
    beside: int = 0,
    text: str | None = None,
    context: int = TEXT_TOKENS,
    kv_cache_type: str = "f16",
) -> Margins:
    """Audit about `blocks` blocks that are claimed on the first device and checked on the second."""
    layers = range(model.shape.num_layers)
    claimant = model.runtime(devices[0], dtype).with_memory(MemoryOptions(kv_cache_type)).load(layers)
    checker = model.runtime(devices[1], dtype).load(layers)
    try:
        name = model.arithmetic or checker.states.value
        margins = Margins(name, " / ".join(devices), beside, AUDIT_TOLERANCE_NATS[name], NEAR_TIE_NATS[name])
        chance, texts = Random(7), _texts(model, text, context)
        others = [next(texts) for _ in range(beside)]
        for number, tokens in enumerate(texts):
            if sum(margins.blocks.values()) >= blocks:
                break
            params = RULES[number % len(RULES)]
            [claims] = _verdicts(claimant, tokens, [ChoiceRule(params)], _uneven(len(tokens), chance), others)
            rules = [ChoiceRule(cut, top_count=JUDGED_TOP_COUNT) for cut in (params, *(near_cuts(params, name) or ()))]
            own, *near = _verdicts(checker, tokens, rules, _even(len(tokens)))
            margins.add(claims, own, near)
        return margins
    finally:
        claimant.close()
        checker.close()


def _texts(model: Model, text: str | None, length: int) -> Iterator[NDArray[np.int64]]:
    """Yield consecutive chunks of `length` tokens from `text`, or from synthetic problems with their solutions."""
    tokenizer, tokens = model.tokenizer(), list[int]()
    for part in _problems() if text is None else text.split("\n\n"):
        tokens += tokenizer.encode(f"{part}\n\n")
        while len(tokens) >= length:
            yield np.array(tokens[:length], dtype=np.int64)
            tokens = tokens[length:]


def _problems() -> Iterator[str]:
    rng = Random(1)
    while True:
        problem = draw(rng, DataSplit.HELD_OUT)
        yield f"{problem.prompt} {problem.solution}"


def _uneven(length: int, chance: Random) -> list[range]:
    """Split `length` positions into frames of random sizes, as speculation does."""
    frames = [range(0)]
    while frames[-1].stop < length:
        frames.append(range(frames[-1].stop, min(length, frames[-1].stop + chance.randint(1, MAX_FRAME))))
    return frames[1:]


def _even(length: int) -> list[range]:
    return [range(start, min(length, start + CHECKED_FRAME)) for start in range(0, length, CHECKED_FRAME)]


def _verdicts(
    span: Span,
    text: NDArray[np.int64],
    rules: Sequence[ChoiceRule],
    frames: Sequence[range],
    others: Sequence[NDArray[np.int64]] = (),
) -> list[list[Verdict]]:
    """Feed `text` in the given frames and return each rule's verdict after every token.

    Each of `others` adds one token to every batch.
    """
    beside = [_Reader(span, other) for other in others]
    for other in beside:
        _compute(span, [other.read(PREFILLED_TOKENS)])
    reader, found = _Reader(span, text), [list[Verdict]() for _ in rules]
    try:
        for frame in frames:
            scores = _compute(span, [reader.read(len(frame)), *(other.read(1) for other in beside)])[0].scores
            assert scores is not None, "a whole model was loaded"
            for by, rule in zip(found, rules, strict=True):
                by += [
                    verdict(TreeTokenId(at + 1), here, rule, position=at + 1, history=text[: at + 1])
                    for at, here in zip(frame, scores, strict=True)
                ]
        return found
    finally:
        for each in (reader, *beside):
            each.memory.close()


class _Reader:
    """A session that is fed a fixed token sequence."""

    def __init__(self, span: Span, text: NDArray[np.int64]) -> None:
        self.memory = span.reserve(len(text))
        self._text = text
        self._read = 0

    def read(self, count: int) -> TreeRows:
        """Return the rows of the next `count` tokens, requesting logits for each."""
        places = np.arange(self._read, self._read + count, dtype=np.int64)
        self._read += count
        return TreeRows(self.memory, places + 1, places, places, (), self._text[places], None, range(count))


def _compute(span: Span, batch: Sequence[TreeRows]) -> list[Output]:
    """Compute a batch of sessions, raising the first error of any."""
    outputs = []
    for result in (result for results in span.compute(batch) for result in results):
        if isinstance(result, Exception):
            raise result
        outputs.append(result)
    return outputs


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=str(toy_model.TARGET), help="target model")
    parser.add_argument("--blocks", type=int, default=30_000, help="Audit blocks per configuration.")
    parser.add_argument("--dtypes", nargs="+", help="Dtypes to test [default: fp32 and bf16, or that of a GGUF file].")
    parser.add_argument("--beside", type=int, nargs="+", default=[0], help="Other sessions in the claimant's batch.")
    parser.add_argument("--text", type=Path, help="A text file to use instead of synthetic problems.")
    parser.add_argument("--context", type=int, default=TEXT_TOKENS, help="Context length in tokens.")
    parser.add_argument("--kv-cache-type", choices=KV_CACHE_BITS, default="f16", help="The claimant's KV cache type.")
    parser.add_argument("--out", type=Path, help="A directory for margins.json.")
    given = parser.parse_args(arguments)
    model = find_model(given.model)
    dtypes = given.dtypes or (["auto"] if model.arithmetic else ["fp32", "bf16"])
    text = given.text.read_text() if given.text else None
    found: list[Margins] = []
    options = {"text": text, "context": given.context, "kv_cache_type": given.kv_cache_type}
    for dtype, pair, beside in product(dtypes, _pairs(model), given.beside):
        found.append(measure(model, dtype, given.blocks, devices=pair, beside=beside, **options))
        if given.out is not None:  # after each, since some take hours
            given.out.mkdir(parents=True, exist_ok=True)
            (given.out / "margins.json").write_text(json.dumps([margins.as_json() for margins in found], indent=2) + "\n")
    Console().print(_table(found))


def _pairs(model: Model) -> list[tuple[str, str]]:
    """Return the (claimant, checker) device pairs: CPU only, or every pair that includes the GPU."""
    gpu = model.runtime().device
    return [("cpu", "cpu")] if gpu == "cpu" else [("cpu", gpu), (gpu, "cpu"), (gpu, gpu)]


def _table(found: Sequence[Margins]) -> Table:
    columns = (f"{margins.dtype}\n{margins.devices}\nbeside {margins.beside}" for margins in found)
    table = Table("", *columns, title="Audits of honest nodes, nats")
    rows = {
        "blocks": [str(sum(margins.blocks.values())) for margins in found],
        **{level.name.lower(): [str(margins.blocks[level.name]) for margins in found] for level in Severity},
        "choices": [str(margins.choices) for margins in found],
        "disagreements": [str(margins.differing) for margins in found],
        "at a top-k or top-p cutoff": [str(margins.at_an_edge) for margins in found],
        "outside the top tokens": [str(margins.left_out) for margins in found],
        f"score gap, {PERCENTILE} %": [f"{margins.calibrated:.2g}" for margins in found],
        "score gap, max": [f"{max(margins.behind):.2g}" for margins in found],
        "d in use": [f"{margins.tolerance:g}" for margins in found],
        "claimant's margin, max": [f"{max(margins.preferred, default=0):.2g}" for margins in found],
        "near ties": [str(margins.near_ties) for margins in found],
        "disagreements outside near ties": [str(margins.uncounted) for margins in found],
        "near-tie threshold in use": [f"{margins.near_tie:g}" for margins in found],
    }
    for name, cells in rows.items():
        table.add_row(name, *cells)
    return table
