"""Measure TTFT with each activation format on a slow link.

    python -m benchmarks uplink [--mbits 10] [--tokens 1000] [--width 4096] [--repeats 3]

Two real nodes serve a random model that is as wide as an 8B one but has almost no weights, so the link dominates. Each is
behind an emulated link with a one-way delay of 10 ms. Only the first node is given --activations.
"""

import argparse
import asyncio
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from statistics import median

from rich.console import Console
from rich.table import Table

from dsd_client import Client
from dsd_client.emulation.link import Link
from dsd_client.emulation.local_swarm import LocalSwarm
from dsd_core import embedded
from dsd_core.address import Address
from dsd_core.wire.activations import Activations

DELAY_SECONDS = 0.01
MEASUREMENT_SECONDS = 60.0


def save_wide_model(directory: str, width: int) -> None:
    """Save a random two-layer model with the embedded tokenizer."""
    from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(embedded.TARGET)
    narrow = {"intermediate_size": 16, "num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 16}
    config = AutoConfig.for_model(
        "llama", vocab_size=len(tokenizer), hidden_size=width, num_hidden_layers=2, max_position_embeddings=8192, **narrow
    )
    AutoModelForCausalLM.from_config(config).save_pretrained(directory)
    tokenizer.save_pretrained(directory)


@asynccontextmanager
async def slow_swarm(model: str, activations: Activations, bandwidth: float) -> AsyncIterator[LocalSwarm]:
    """Start two nodes behind links of `bandwidth` bytes per second."""
    first, second = (Link(delay=DELAY_SECONDS, bandwidth=bandwidth) for _ in range(2))
    async with first, second:
        options = [["--activations", activations.value], ["--join", str(first.address)]]
        for link, given in zip((first, second), options, strict=True):
            link.target = Address("127.0.0.2", link.address.port)
            given += ["--listen", str(link.target), "--announce", str(link.address)]
        async with LocalSwarm(model, ["0:1", "1:2"], threads=1, options=options) as swarm:
            yield swarm


async def measured_bandwidth(client: Client) -> float:
    """Wait until a node has measured its link, and return the bytes per second."""
    async with asyncio.timeout(MEASUREMENT_SECONDS):
        while True:
            for peer in await client.peers():
                if peer.uplink_bytes_per_second:
                    return peer.uplink_bytes_per_second
            await asyncio.sleep(0.5)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mbits", type=float, default=10.0, help="Bandwidth in Mbit/s.")
    parser.add_argument("--tokens", type=int, default=1000, help="Prompt length.")
    parser.add_argument("--width", type=int, default=4096, help="Hidden size.")
    parser.add_argument("--repeats", type=int, default=3, help="Requests per format.")
    given = parser.parse_args(arguments)
    prompt, seconds = [100 + index % 100 for index in range(given.tokens)], {}
    table = Table("", "measured Mbit/s", "TTFT, s", "of fp32", title=f"{given.tokens} tokens at {given.mbits:g} Mbit/s")
    with tempfile.TemporaryDirectory(prefix="dsd-") as model:
        save_wide_model(model, given.width)
        for activations in Activations:
            nodes = slow_swarm(model, activations, given.mbits / 8e-6)
            async with nodes as swarm, Client(swarm.joins, model, "none") as client:
                bandwidth = await measured_bandwidth(client)
                results = [await client.generate(prompt, max_new_tokens=1) for _ in range(given.repeats)]
            ttft = seconds[activations] = median(result.stats.seconds_to_first_token for result in results)
            table.add_row(activations, f"{bandwidth * 8e-6:.1f}", f"{ttft:.2f}", f"{ttft / seconds[Activations.FP32]:.2f}")
    Console().print(table)
