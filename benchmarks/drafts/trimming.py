"""Measure what trimming an MTP head's vocabulary saves, and predict what its missing tokens cost.

    python -m benchmarks trimming                              a step at Qwen3.8 27B's width and vocabulary, on one core
    python -m benchmarks trimming --tokenizer FILE TEXT...     the time per token on these text files

The step is real, with random weights of 2.3 GB in a temporary folder. It is timed as the worker's CPU time, with the ranges
taking turns. The time per token is a prediction: a draft is accepted with a fixed probability, unless it is outside the range.
"""

import argparse
import ctypes
import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from itertools import chain
from pathlib import Path
from unittest.mock import patch

import numpy as np
import psutil
from rich.console import Console
from rich.table import Table

from dsd_core.speculation.drafting.vocabulary_ranges import PRIOR_SAVING, RangeChoice, TokenRange, ranges_for
from dsd_engine.llama_cpp.ipc.bfloat16 import to_bfloat16
from dsd_engine.llama_cpp.ipc.draft_head import HeadInput
from dsd_engine.llama_cpp.source import find
from dsd_engine.llama_cpp.tokenizer.vocabulary import load_vocabulary
from dsd_engine.model.cpu_cores import THREADS_VARIABLE
from dsd_engine.weights.gguf.draft_heads import plan_head
from testbed.emulation.virtual_gpu.hollow_model import HollowModel
from testbed.emulation.virtual_gpu.real_head import MODEL, write_model

BATCH = 4
DRAFTS, ACCEPTANCE, SEEDS = 3, 0.75, 8
TURN_TOKENS = (100, 300, 1000)
"""The lengths after which a mixed text changes to its next source."""


def step_table(model: HollowModel, repeats: int) -> Table:
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, {THREADS_VARIABLE: "1"}):
        source = find(str(write_model(model, Path(folder, "mtp.gguf"))))
        assert source is not None, "it is a GGUF file"
        plan = plan_head(source.weights, source.weights, source.cutter)
        with closing(source.runtime("cpu").with_head(plan).load(range(model.layers))) as span:
            head, workers = span.draft_head, psutil.Process().children(recursive=True)
            assert head is not None, "it was loaded with one"
            cases = [(1, kept) for kept in (None, *plan.file.ranges)] + [(BATCH, plan.file.ranges[0])]
            seconds = defaultdict[tuple[int, TokenRange | None], float](float)
            for sessions, kept in cases * repeats:
                for session in range(sessions):
                    head.extend(session, [HeadInput(0, to_bfloat16(np.ones(model.width, np.float32)).tobytes(), 0)])
                before = sum(map(cpu_seconds, workers))
                head.step([(session, None) for session in range(sessions)], kept)
                seconds[sessions, kept] += sum(map(cpu_seconds, workers)) - before
            check = head.step_fault or "batched and trimmed steps agree with plain ones"
    table = Table("sessions", "logits", "CPU ms", "over all logits", title="A head's step on one core", caption=check)
    for (sessions, kept), total in seconds.items():
        size = kept.size if kept else model.vocabulary.size
        table.add_row(str(sessions), f"{size:,}", f"{1000 * total / repeats:.0f}", f"{total / seconds[1, None]:.2f}")
    return table


def cpu_seconds(process: psutil.Process) -> float:
    """Return the CPU time of `process`. On Linux psutil counts in ticks of 10 ms, which a narrow model's step can miss."""
    clock = ctypes.c_int()
    if sys.platform == "linux" and ctypes.CDLL(None).clock_getcpuclockid(process.pid, ctypes.byref(clock)) == 0:
        return time.clock_gettime(clock.value)
    return float(sum(process.cpu_times()[:2]))


def predicted_time(tokens: Sequence[int], ranges: Sequence[TokenRange], seed: int) -> float:
    """Return the time that `tokens` take to decode, in rounds with the whole vocabulary."""
    is_right = (np.random.default_rng(seed).random(len(tokens)) < ACCEPTANCE).tolist()
    choice, position, rounds = RangeChoice(ranges), 0, 0.0
    while position < len(tokens):
        kept, stop = choice.best(PRIOR_SAVING), position
        while stop < min(position + DRAFTS, len(tokens)) and is_right[stop]:
            if kept and kept.stop <= tokens[stop] < kept.tail:
                break
            stop += 1
        rounds += 1 - PRIOR_SAVING * (1 - kept.size / kept.vocab_size) if kept else 1
        choice.see(tokens[position : stop + 1])
        position = stop + 1
    return rounds


def text_table(tokenizer: Path, files: Sequence[Path]) -> Table:
    vocabulary = load_vocabulary(tokenizer)
    ranges = ranges_for(len(vocabulary.pieces), vocabulary.all_special_ids)
    texts = {file.name: vocabulary.encode(file.read_text("utf-8"), add_special_tokens=False) for file in files}
    sources, shortest = list(texts.values()), min(map(len, texts.values()))
    for length in TURN_TOKENS if len(sources) > 1 else ():
        turns = (tokens[start : start + length] for start in range(0, shortest, length) for tokens in sources)
        texts[f"all, changing every {length} tokens"] = list(chain.from_iterable(turns))
    table = Table("text", "tokens", "in the first range, %", "over all logits", title="Predicted time per token")
    for name, tokens in texts.items():
        inside = [not ranges or not ranges[0].stop <= token < ranges[0].tail for token in tokens]
        trimmed, whole = (sum(predicted_time(tokens, each, seed) for seed in range(SEEDS)) for each in (ranges, ()))
        table.add_row(name, f"{len(tokens):,}", f"{100 * np.mean(inside):.1f}", f"{trimmed / whole:.3f}")
    return table


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=15, help="Steps per figure.")
    parser.add_argument("--width", type=int, default=MODEL.width, help="The model's hidden size, a multiple of 256.")
    parser.add_argument("--tokenizer", type=Path, metavar="FILE", help="A GGUF file with a tokenizer.")
    parser.add_argument("texts", type=Path, nargs="*", metavar="TEXT", help="Text files in UTF-8.")
    given = parser.parse_args(arguments)
    if bool(given.texts) != bool(given.tokenizer):
        parser.error("--tokenizer and the text files go together")
    model = replace(MODEL, width=given.width)
    Console().print(text_table(given.tokenizer, given.texts) if given.texts else step_table(model, given.repeats))
