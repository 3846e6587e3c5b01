"""The steps that call a span directly: agreement with the CPU, and the time of a pass."""

import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from statistics import median

import numpy as np
from numpy.typing import NDArray

from benchmarks.gpu.report import Check
from benchmarks.gpu.rig import Rig
from benchmarks.gpu.session import Session
from dsd_engine.gpu_check.serving_check import check_serving
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Runtime, Span, compute_alone
from dsd_engine.model.output_error import TOLERANCE, relative_error
from dsd_engine.pytorch.span import Span as TorchSpan

PROMPT_TOKENS = 1100, 300, 40
"""The prompt lengths of the sessions that are compared. Attention kernels change at 1,024 slots."""
PASSES = (1, 0, 0), (1, 1, 1), (4, 0, 0), (0, 16, 0), (4, 2, 1), (1, 0, 100)
"""The rows that each of these sessions has in a pass: alone, batched, and decode beside a prefill."""
ROUNDS = 3
"""A graph may be captured in the first round, and must then be right for other values."""
TIMED_ROWS = 1, 4, 16
WARM_UPS, REPEATS = 3, 15


def pytorch_agreement(rig: Rig) -> None:
    model = find_model(str(rig.checkpoint(rig.sizes.sensitive)))
    whole, halves = [range(2)], [range(1), range(1, 2)]
    expected = scripted_logits(model.runtime("cpu", "fp32"), whole, is_batched=False)
    runtime = model.runtime(rig.card.device)
    for name, spans in (("one stage", whole), ("two stages", halves)):
        error = relative_error(scripted_logits(runtime, spans, is_batched=True), expected)
        subject = f"Logits of batched token trees on {name} in {runtime.dtype.value}, against the CPU's in float32"
        result = f"differ by {error:.1%} in the worst of {len(expected)} rows; rounding explains {TOLERANCE:.0%}"
        rig.report(Check.that(subject, result, holds=error <= TOLERANCE))


def llama_agreement(rig: Rig) -> None:
    rig.use_llama_cpp()
    _, error = check_serving(rig.card.device, fallback=rig.card.device)  # It raises if the error is too large.
    subject = "The self-test of `dsd doctor`: trees, rollback, swaps, a hybrid and draft heads"
    rig.report(Check.that(subject, f"differs from the CPU by at most {error:.1%}", holds=error <= TOLERANCE))


def scripted_logits(runtime: Runtime, spans: Sequence[range], *, is_batched: bool) -> NDArray[np.float32]:
    """Return the logits of PASSES on a pipeline, [rows, vocabulary]. Without batching, each session has passes of its own."""
    capacity = max(PROMPT_TOKENS) + ROUNDS * sum(map(max, PASSES))
    random, logits = np.random.default_rng(0), list[NDArray[np.float32]]()
    with ExitStack() as stack:
        stages = [stack.enter_context(closing(runtime.load(layers))) for layers in spans]
        sessions = [stack.enter_context(closing(Session(stages, capacity))) for _ in PROMPT_TOKENS]
        for session, count in zip(sessions, PROMPT_TOKENS, strict=True):
            session.prefill(random.integers(stages[0].vocab_size, size=count))
        for counts in ROUNDS * PASSES:
            frames = [
                session.tree(random.integers(stages[0].vocab_size, size=count))
                for session, count in zip(sessions, counts, strict=True)
                if count
            ]
            for batch in [frames] if is_batched else [[frame] for frame in frames]:
                logits += Session.compute(stages, batch)
    return np.concatenate(logits)


def pytorch_passes(rig: Rig) -> None:
    for name, checkpoint in (("target", rig.sizes.target), ("drafter", rig.sizes.drafter)):
        model = find_model(str(rig.checkpoint(checkpoint)))
        with closing(model.runtime(rig.card.device).load(range(model.shape.num_layers))) as span:
            _time_passes(rig, name, span)
            rig.report(_graphs(name, span))
        del span
        rig.card.release()


def _graphs(name: str, span: Span) -> Check:
    """A graph that was dropped costs only speed, so it is a missed goal."""
    assert isinstance(span, TorchSpan), "the model is a checkpoint"
    graphs, subject = span.graphs, f"The {name}'s decode frames replay CUDA graphs"
    if not (status := graphs.describe()):
        return Check(subject, "this device has none")
    captured = ", ".join(map(str, graphs.row_counts)) or "no"
    return Check.goal(subject, f"captured for {captured} rows; {status}", is_met=bool(graphs.row_counts) and not graphs.problem)


def _time_passes(rig: Rig, name: str, span: Span) -> None:
    random, depths = np.random.default_rng(0), rig.sizes.work.depths
    with closing(Session([span], max(depths) + 2 * max(TIMED_ROWS))) as session:
        for depth in depths:
            tokens = random.integers(span.vocab_size, size=depth - session.depth)
            started = time.perf_counter()
            session.prefill(tokens)
            prefill = f"the prefill up to there had {len(tokens) / (time.perf_counter() - started):,.0f} tokens/s"
            times = ", ".join(f"{_pass_ms(session, span, tokens[:rows]):.2f}" for rows in TIMED_ROWS)
            subject = f"The {name}'s pass of {', '.join(map(str, TIMED_ROWS))} rows at {depth:,} tokens, with all logits"
            rig.report(Check(subject, f"{times} ms; {prefill}"))


def _pass_ms(session: Session, span: Span, tokens: NDArray[np.int64]) -> float:
    seconds = []
    for _ in range(WARM_UPS + REPEATS):
        [rows] = session.drafts(tokens)
        started = time.perf_counter()
        output = compute_alone(span, rows)
        seconds.append(time.perf_counter() - started)
        assert output.scores is not None, "the logits are on the host, so the card has finished"
    return 1000 * median(seconds[WARM_UPS:])
