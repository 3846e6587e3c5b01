"""Time forward passes of the llama.cpp backend, without a network.

    python -m benchmarks passes [--model NAME|FILE] [--only kernels branches cores] [--layers N] [--context N] [--repeats N]

kernels   the time of a pass by row count, with and without --deterministic, and whether its bits equal those of single rows
branches  the bookkeeping for eight new branches after a long context, with prefixes reused and copied anew; no layer runs
cores     three workers that each use all cores, with and without taking turns
"""

import argparse
import os
import statistics
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import product
from unittest.mock import patch

import numpy as np
from rich.console import Console
from rich.table import Table

from dsd_engine.llama_cpp.ipc.process import SPIN_ALONE, SPIN_SHARED, SPIN_VARIABLE
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree
from dsd_engine.llama_cpp.kv_cache.sequences import SequenceAllocator
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.llama_cpp.worker import cpu_turns
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import TreeRows, compute_alone

PARTS = ("kernels", "branches", "cores")
ROWS = (1, 2, 4, 8, 32, 128)
BRANCHES = 8
WORKERS = 3
PAUSE_SECONDS = 0.02
"""The pause between two pipeline stages, which stands in for a link."""


class _Session:
    """A token tree on a span that starts the model but does not end it."""

    def __init__(self, span: LlamaSpan, positions: int) -> None:
        self.hidden = b""
        """The output of the last pass."""
        self._span = span
        self._memory = span.reserve(positions)
        self._tip = self._last = self._length = 0

    def extend(self, rows: int = 1, *, siblings: bool = False) -> float:
        """Compute a sequence of tokens, or siblings of which the first is accepted. Return the time in ms."""
        nodes = np.arange(rows) + self._last + 1
        parents = np.array([self._tip] * rows if siblings else [self._tip, *nodes[:-1]])
        positions = self._length + np.arange(rows) * (not siblings)
        rejected, tokens = range(self._tip + 1, self._last + 1), nodes * 37 % self._span.vocab_size
        started = time.perf_counter()
        output = compute_alone(self._span, TreeRows(self._memory, nodes, parents, positions, rejected, tokens, None, ()))
        elapsed = time.perf_counter() - started
        assert output.hidden is not None, "--layers must be fewer than the model has"
        self.hidden = bytes(output.hidden.data)
        self._tip, self._last, self._length = int(nodes[0 if siblings else -1]), int(nodes[-1]), int(positions[-1]) + 1
        return elapsed * 1e3

    def close(self) -> None:
        self._memory.close()


def kernels(runtime: GgufRuntime, layers: int, repeats: int) -> Table:
    table = Table("rows", "default", "same bits", "deterministic", "same bits", "ratio", title=f"{layers} layers, ms per pass")
    with closing(runtime.load(range(layers))) as default, closing(runtime.deterministic().load(range(layers))) as invariant:
        expected = {span: _row_by_row(span) for span in (default, invariant)}
        for rows in ROWS:
            times, same = {span: list[float]() for span in expected}, {}
            for _, span in product(range(repeats), expected):
                with closing(_Session(span, rows)) as session:
                    times[span].append(session.extend(rows))
                    same[span] = "yes" if expected[span].startswith(session.hidden) else "no"
            fast, slow = map(statistics.median, times.values())
            table.add_row(str(rows), f"{fast:.1f}", same[default], f"{slow:.1f}", same[invariant], f"{slow / fast:.2f}")
    return table


def _row_by_row(span: LlamaSpan) -> bytes:
    hidden = b""
    with closing(_Session(span, max(ROWS))) as session:
        for _ in range(max(ROWS)):
            session.extend()
            hidden += session.hidden
    return hidden


class _NeverParking(SequenceAllocator):
    """The baseline: a rejected branch's sequence is emptied, so each new branch copies its whole prefix."""

    def free(self, branches: SessionTree, nodes: Iterable[int]) -> None:
        super().free(branches, nodes)
        while branches.parked:
            self._release(branches.parked.popitem()[0])


def branches(runtime: GgufRuntime, context: int, repeats: int) -> Table:
    table = Table("reused", "copied anew", "ratio", title=f"{BRANCHES} branches at {context} tokens, ms")
    with ExitStack() as stack:
        file, lease = runtime.span_file(range(1))
        if lease is not None:
            stack.callback(lease.close)
        sessions = []
        for planner in (SequenceAllocator, _NeverParking):
            with patch("dsd_engine.llama_cpp.span.SequenceAllocator", planner):
                span = stack.enter_context(closing(LlamaSpan(replace(file, exit="attn_norm-0"), runtime.device)))
            sessions.append(_Session(span, context + repeats + BRANCHES))
            for start in range(0, context, 512):
                sessions[-1].extend(min(512, context - start))
        times = [[session.extend(BRANCHES, siblings=True) for session in sessions] for _ in range(repeats)]
    reused, copied = np.median(times, axis=0)
    table.add_row(f"{reused:.1f}", f"{copied:.1f}", f"{reused / copied:.2f}")
    return table


def cores(runtime: GgufRuntime, layers: int, repeats: int) -> Table:
    title = f"{WORKERS} workers of {layers} layers, ms per pass"
    table = Table("threads spin as", "turns", "one alone", "in a pipeline", "with pauses", "all at once", title=title)
    for (where, spin), turns in product((("on loopback", SPIN_SHARED), ("on a network", SPIN_ALONE)), (False, True)):
        with ExitStack() as stack, patch.dict(os.environ, {SPIN_VARIABLE: spin, cpu_turns.VARIABLE: str(int(turns))}):
            spans = [stack.enter_context(closing(runtime.load(range(layers)))) for _ in range(WORKERS)]
            sessions = [_Session(span, 4 * repeats) for span in spans]
            alone = [sessions[0].extend() for _ in range(repeats)]
            chained, paused = [session.extend() for session in sessions * repeats], []
            for session in sessions * repeats:
                time.sleep(PAUSE_SECONDS)
                paused.append(session.extend())
            started = time.perf_counter()
            with ThreadPoolExecutor(WORKERS) as pool:
                list(pool.map(lambda session: [session.extend() for _ in range(repeats)], sessions))
            at_once = (time.perf_counter() - started) * 1e3 / (WORKERS * repeats)
        figures = *map(statistics.median, (alone, chained, paused)), at_once
        table.add_row(where, "yes" if turns else "no", *(f"{figure:.1f}" for figure in figures))
    return table


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="smollm2", help="target model")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="parts to run")
    parser.add_argument("--layers", type=int, default=4, help="layers per span; must be fewer than the model has")
    parser.add_argument("--context", type=int, default=32_768, help="tokens before the branches")
    parser.add_argument("--repeats", type=int, default=9, help="runs per measurement")
    given = parser.parse_args(arguments)
    runtime = find_model(given.model).runtime("cpu")
    if not isinstance(runtime, GgufRuntime):
        parser.error("--model must be a GGUF model")
    if "kernels" in given.only:
        Console().print(kernels(runtime, given.layers, given.repeats))
    if "branches" in given.only:
        Console().print(branches(runtime, given.context, given.repeats))
    if "cores" in given.only:
        Console().print(cores(runtime, given.layers, given.repeats))
