"""Measure three nodes that serve a hybrid model: against llama.cpp's own loop, and with drafts over slow links.

    python -m benchmarks hybrid [--tokens N] [--repeats N] [--threads N] [--delay MS] [--layers N] [--width N] [--no-links]

The model is a qwen35 with random Q4_K weights. Its LM head is its embedding shifted by one row, so it counts upwards whatever
the rounding. An emulated drafter can therefore be right at a known rate. Runs alternate, and exclude the first token.
"""

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random

import numpy as np
from rich.console import Console
from rich.table import Table

from benchmarks.baselines.llama_loop import LlamaLoop
from benchmarks.emulation.linked_swarm import linked_swarm
from benchmarks.emulation.random_gguf import write_random_model
from dsd_client.client import Client
from dsd_client.drafters.local import LocalDrafter
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_core.decoding.choice.target import ChoiceRule
from dsd_core.decoding.drafting.contexts import Candidates, Contexts
from dsd_core.decoding.drafting.guessers import MultiStep
from dsd_core.decoding.events import DraftedToken
from dsd_core.decoding.ids import TokenId
from dsd_core.gguf.format import Value
from dsd_core.model.compute_thread import ComputeThread

NODES, VOCAB_SIZE, PROMPT_TOKENS = 3, 16_384, 16
DRAFT_SECONDS, CONFIDENCE = 0.002, 0.7


def write_model(path: Path, layers: int, width: int) -> int:
    """Write the model, and return its number of parameters. At width 1,024 its layers are shaped like Qwen3.5-0.8B's."""
    settings: dict[str, Value] = {
        "block_count": layers, "context_length": 4096, "embedding_length": width, "feed_forward_length": width * 7 // 512 * 256,
        "attention.head_count": width // 128, "attention.head_count_kv": 2, "attention.key_length": 256,
        "attention.value_length": 256, "attention.layer_norm_rms_epsilon": 1e-6, "full_attention_interval": 4,
        "rope.dimension_count": 64, "rope.dimension_sections": np.array([11, 11, 10, 0], np.int32), "ssm.conv_kernel": 4,
        "ssm.inner_size": 2 * width, "ssm.state_size": 128, "ssm.time_step_rank": width // 64, "ssm.group_count": width // 64,
    }  # fmt: skip
    return write_random_model(path, "qwen35", settings, VOCAB_SIZE)


@dataclass(frozen=True, slots=True)
class CountingDrafts:
    """A drafter source, and its guesser, that is right at `rate`. Its confidence does not reveal when."""

    rate: float
    thread: ComputeThread

    async def open(self, rule: ChoiceRule, capacity: int) -> LocalDrafter:
        return LocalDrafter("counting", lambda: MultiStep(self), self.thread)

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        time.sleep(DRAFT_SECONDS)
        lasts = [(tail or contexts.trunk)[-1] for tail in contexts.tails]
        tokens = [last + (1 if Random(last).random() < self.rate else 2) for last in lasts]
        return tuple((DraftedToken(TokenId(token % VOCAB_SIZE), CONFIDENCE),) for token in tokens)

    def close(self) -> None:
        pass


async def tpot_seconds(client: Client, run: int, tokens: int, speculation: str) -> float:
    """Generate a text that depends on `run`, check it, and return its TPOT."""
    first = 300 + run * (PROMPT_TOKENS + tokens)
    result = await client.generate(range(first - PROMPT_TOKENS, first), max_new_tokens=tokens, speculation=speculation)
    assert list(result.token_ids) == list(range(first, first + tokens)), "the model counts upwards"
    return (result.stats.seconds - result.stats.seconds_to_first_token) / (tokens - 1)


async def on_loopback(model: str, given: argparse.Namespace) -> dict[str, list[float]]:
    """Return the TPOTs of llama.cpp's loop and of plain decoding."""
    async with (
        LlamaLoop(model, given.threads, max_sequences=1) as loop,
        LocalSwarm(model, spans(given.layers, NODES), threads=given.threads) as swarm,
        Client(swarm.joins, model, "none", audit=None) as client,
    ):
        theirs, ours = [], []
        for run in range(2 * given.repeats):
            theirs.append(await loop.tpot_seconds(range(PROMPT_TOKENS), given.tokens))
            ours.append(await tpot_seconds(client, run, given.tokens, "off"))
    return {"llama.cpp's loop": theirs[1:], "off": ours[1:]}


async def over_links(model: str, given: argparse.Namespace) -> dict[str, list[float]]:
    """Return the TPOTs of plain decoding, and of streaming with a good and a useless drafter."""
    cases = {"off": (0.0, "off"), "right 7 in 10": (0.7, "streaming"), "always wrong": (0.0, "streaming")}
    async with linked_swarm(NODES, model=model, threads=given.threads) as linked, AsyncExitStack() as stack:
        await linked.links.set_delay(given.delay / 1e3)
        thread = ComputeThread("drafter")
        stack.callback(thread.close)
        clients = {
            case: await stack.enter_async_context(Client(linked.swarm.joins, model, CountingDrafts(rate, thread), audit=None))
            for case, (rate, _) in cases.items()
        }
        times: dict[str, list[float]] = {case: [] for case in cases}
        for run in range(given.repeats):
            for case, (_, speculation) in cases.items():
                times[case].append(await tpot_seconds(clients[case], run, given.tokens, speculation))
    return {f"{given.delay:g} ms, {case}": seconds for case, seconds in times.items()}


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=48, help="new tokens per request")
    parser.add_argument("--repeats", type=int, default=3, help="runs over links; loopback takes twice as many")
    parser.add_argument("--threads", type=int, default=os.cpu_count() or 1, help="threads for llama.cpp and for each node")
    parser.add_argument("--delay", type=float, default=50.0, metavar="MS", help="one-way link delay")
    parser.add_argument("--layers", type=int, default=24, help="layers, at least 12")
    parser.add_argument("--width", type=int, default=1024, help="hidden size, a multiple of 256")
    parser.add_argument("--no-links", action="store_true", help="measure only on loopback")
    given = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "qwen35.gguf")
        parameters = write_model(path, given.layers, given.width)
        table = Table("case", "tokens/s", "ratio", title=f"qwen35, {parameters / 1e9:.2f} B, {given.threads} threads")
        for measure in (on_loopback,) if given.no_links else (on_loopback, over_links):
            speeds = {case: 1 / statistics.median(times) for case, times in (await measure(str(path), given)).items()}
            for case, speed in speeds.items():
                table.add_row(case, f"{speed:.2f}", f"{speed / next(iter(speeds.values())):.3f}")
    Console().print(table)
