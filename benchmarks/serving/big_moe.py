"""Prefill a mixture of experts that is really computed: one node against llama.cpp's own loop, and its memory against its plan.

    python -m benchmarks big_moe [--layers N] [--tokens N] [--repeats N]

The model has the shapes of Qwen3-30B-A3B and random Q4_0 weights, 4.5 GB at 12 layers. Both sides use the same llama.cpp and
all cores, and take turns. It needs Linux, and memory for three times the file.
"""

import argparse
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.baselines.home import home
from benchmarks.baselines.llama_loop import LlamaLoop
from benchmarks.option_types import positive
from benchmarks.serving.memory import MIB, prefill, worker_bytes
from dsd_client.client import Client
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model.cpu_cores import usable_cores
from dsd_engine.weights.gguf.format import Value
from dsd_node.placement.serving_plan import plan_serving
from testbed.emulation.random_gguf import Q4_0, write_random_model
from testbed.emulation.thin_model import QWEN_VOCAB_SIZE

SHAPES: dict[str, Value] = {
    "context_length": 40_960, "embedding_length": 2048, "feed_forward_length": 6144, "attention.head_count": 32,
    "attention.head_count_kv": 4, "attention.key_length": 128, "attention.value_length": 128, "expert_used_count": 8,
    "expert_feed_forward_length": 768, "attention.layer_norm_rms_epsilon": 1e-6, "rope.freq_base": 1e6,
}  # fmt: skip
DISTINCT_ROWS = 4099
"""The rows that each matrix repeats. They tell enough tokens apart that a prompt is routed to all experts."""
WARM_UP_TOKENS = 16


async def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--layers", type=positive, default=12, metavar="N", help="of the real model's 48 (%(default)s)")
    add("--experts", type=positive, default=128, metavar="N", help="per layer (%(default)s)")
    add("--vocabulary", type=positive, default=QWEN_VOCAB_SIZE, metavar="N", help="(%(default)s)")
    add("--tokens", type=positive, default=512, metavar="N", help="of each prompt (%(default)s)")
    add("--repeats", type=positive, default=3, metavar="N", help="prompts (%(default)s)")
    add("--memory", type=float, default=2.0, metavar="GIB", help="the budget for the largest pass (%(default)s)")
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="reused or made (%(default)s)")
    given = parser.parse_args(arguments)
    model = str(cached_model(given.models, given.layers, given.experts, given.vocabulary))
    random, ours, theirs = Random(0), [], []
    async with (
        home(model, 1, has_links=False, threads=None) as machine,
        Client(machine.swarm.joins, model, "none", keep=False) as client,
        LlamaLoop(model, len(usable_cores()), max_sequences=1) as loop,
    ):
        for tokens in (WARM_UP_TOKENS, *[given.tokens] * given.repeats):
            prompt = random.choices(range(given.vocabulary), k=tokens)
            theirs.append(await loop.prefill_seconds(prompt))
            ours.append((await client.generate(prompt, max_new_tokens=1)).stats.seconds_to_first_token)
            print(f"{tokens} tokens: llama.cpp {theirs[-1]:.2f} s, one node {ours[-1]:.2f} s", file=sys.stderr)
    table = Table("", "", title=f"{given.layers} layers, prefill of {given.tokens} tokens")
    table.add_row("llama.cpp's loop, s", f"{median(theirs[1:]):.2f}")
    table.add_row("one node, s", f"{median(ours[1:]):.2f}")
    table.add_row("the node's relative speed", f"{median(theirs[1:]) / median(ours[1:]):.2f}")
    Console().print(table, largest_pass(cached_model(given.models, 2, given.experts, given.vocabulary), given.memory))


def largest_pass(model: Path, gibibytes: float) -> Table:
    """Load the first layer as a node would, allocate its whole KV cache, and compute the largest pass that its plan allows.

    The layers of a pass share their buffers, so one layer shows them. A model's last layer would skip most rows.
    """
    plan, layers = plan_serving(str(model), "cpu", "auto", int(gibibytes * 1024 * MIB), ()), range(1)
    with closing(plan.runtime.load(layers)) as span:
        layout = plan.layout_of(span)
        assert isinstance(span, LlamaSpan)
        assert layout is not None, "a layer fits the budget"
        with closing(span.reserve(layout.tokens)) as cache:
            prefill(span, cache, layout.pass_rows)
            peak = worker_bytes(span, "VmHWM")
    table = Table("", "", title=f"One layer in {gibibytes:g} GiB")
    table.add_row("rows of the largest pass", str(layout.pass_rows))
    table.add_row("tokens of KV cache", str(layout.tokens))
    table.add_row("planned peak, MiB", f"{layout.host_bytes / MIB:.0f}")
    table.add_row("the worker's peak, MiB", f"{peak / MIB:.0f}")
    return table


def cached_model(directory: Path, layers: int, experts: int, vocab_size: int) -> Path:
    """Return the model's file in `directory`, writing it unless it exists."""
    path = directory.resolve() / f"moe-{layers}-{experts}-{vocab_size}.gguf"
    if not path.exists():
        directory.mkdir(parents=True, exist_ok=True)
        settings, unfinished = SHAPES | {"block_count": 1, "expert_count": experts}, path.with_suffix(".part")
        write_random_model(
            unfinished, "qwen3moe", settings, vocab_size,
            layer_type=Q4_0, outer_type=Q4_0, distinct_rows=DISTINCT_ROWS, layer_copies=layers,
        )  # fmt: skip
        unfinished.rename(path)
    return path
