"""Serve several users at once from PyTorch nodes on this machine, against transformers' own batch.

    python -m benchmarks batching [--users 1 8] [--nodes 2] [--drafter HuggingFaceTB/SmolLM2-135M-Instruct]

Both decode greedily in fp32, in alternating turns, and the times include the prefill. The command fails unless each user gets
the tokens that transformers gives for that prompt alone. A GPU is used if there is one.
"""

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from rich.console import Console
from rich.table import Table
from transformers import AutoModelForCausalLM, AutoTokenizer

from dsd_client import Client
from dsd_engine.pytorch.devices import choose_device
from testbed.machines.nodes import run

PROMPTS = Path(__file__).parents[1] / "real_models" / "prose_prompts.txt"
Tokens = list[int]


class Reference:
    """The whole model in transformers."""

    def __init__(self, folder: Path) -> None:
        self.device = choose_device("auto")
        self.model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        self.model.to(self.device)
        self._tokenizer: Any = AutoTokenizer.from_pretrained(folder)

    def prompt(self, text: str) -> Tokens:
        messages = [{"role": "user", "content": text}]
        return list(self._tokenizer.apply_chat_template(messages, add_generation_prompt=True).input_ids)

    def generate(self, prompts: Sequence[Tokens], tokens: int) -> list[Tokens]:
        """Return the answers of one batch, each up to its end token."""
        longest, end = max(map(len, prompts)), self._tokenizer.eos_token_id
        ids = torch.tensor([[end] * (longest - len(each)) + each for each in prompts], device=self.device)
        mask = torch.tensor([[0] * (longest - len(each)) + [1] * len(each) for each in prompts], device=self.device)
        output = self.model.generate(ids, attention_mask=mask, max_new_tokens=tokens, do_sample=False, pad_token_id=end)
        return [self.before_end(answer) for answer in output[:, longest:].tolist()]

    def before_end(self, answer: Sequence[int]) -> Tokens:
        end = self._tokenizer.eos_token_id
        return list(answer[: answer.index(end)] if end in answer else answer)


@asynccontextmanager
async def pipeline(folder: Path, layers: int, nodes: int) -> AsyncIterator[str]:
    """Start nodes that split the model evenly and share the cores, and yield the address to join."""
    cuts, join = [layers * number // nodes for number in range(nodes + 1)], list[str]()
    threads = max(1, (os.cpu_count() or 1) // nodes)
    async with AsyncExitStack() as stack:
        homes = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for first, stop in pairwise(cuts):
            options = ["--model", str(folder), "--layers", f"{first}:{stop}", "--dtype", "fp32", "--data-dir", "node", *join]
            command = ["dsd_node", "start", "--json", "--listen", "127.0.0.1:0", *options]
            node = await stack.enter_async_context(run(homes / str(first), *command, threads=threads))
            join = ["--join", (await node.result())["join"]]
        yield join[1]


async def race(client: Client, reference: Reference, prompts: Sequence[Tokens], given: argparse.Namespace) -> list[str]:
    """Return a row of the table. Raises SystemExit if an answer differs from transformers' own."""
    expected = [reference.generate([prompt], given.tokens)[0] for prompt in prompts]
    options: dict[str, Any] = {"max_tokens": given.tokens, "temperature": 0}
    if not given.drafter:
        options["speculation"] = "off"
    ours, theirs = [], []
    for _ in range(1 + given.turns):  # The first turn warms both up.
        started = time.perf_counter()
        results = await asyncio.gather(*(client.generate(each, **options) for each in prompts))
        ours.append(sum(map(len, expected)) / (time.perf_counter() - started))
        if [reference.before_end(result.token_ids) for result in results] != expected:
            raise SystemExit(f"with {len(prompts)} users, an answer differs from that of transformers")
        started = time.perf_counter()
        answers = await asyncio.to_thread(reference.generate, prompts, given.tokens)
        theirs.append(sum(map(len, answers)) / (time.perf_counter() - started))
    ratios = sorted(one / other for one, other in zip(ours[1:], theirs[1:], strict=True))
    rates = (f"{statistics.median(each[1:]):.1f}" for each in (ours, theirs))
    return [str(len(prompts)), *rates, f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"]


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="a hub id or a folder")
    parser.add_argument("--drafter", help="a draft model; without one, nothing is drafted")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--users", type=int, nargs="+", default=[1, 8])
    parser.add_argument("--tokens", type=int, default=40, help="of each answer")
    parser.add_argument("--turns", type=int, default=3)
    given = parser.parse_args(arguments)

    folder = _folder_of(given.model)
    reference = Reference(folder)
    prompts = [reference.prompt(line) for line in PROMPTS.read_text("utf-8").splitlines()]
    caption = "Every answer equals that of transformers."
    table = Table("users", "DSD", "transformers", "ratio", title=f"Tokens/s on {reference.device}", caption=caption)
    async with (
        pipeline(folder, reference.model.config.num_hidden_layers, given.nodes) as join,
        Client(join, folder, given.drafter or "none", memory_of_answers=False) as client,
    ):
        for users in given.users:
            table.add_row(*await race(client, reference, prompts[:users], given))
    Console().print(table)


def _folder_of(model: str) -> Path:
    if Path(model).is_dir():
        return Path(model).resolve()
    return Path(snapshot_download(model, allow_patterns=["*.json", "*.safetensors"]))
