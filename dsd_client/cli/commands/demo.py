"""`dsd-client demo`: run a swarm on one machine, prompt a real chat model, and compare the speculation modes."""

import asyncio
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

from rich.console import Console
from rich.table import Table

from dsd_client.chat.history import ChatHistory
from dsd_client.cli.emulation.linked_swarm import linked_swarm
from dsd_client.cli.terminal import colors
from dsd_client.processing.results import Result
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.conversation_options import SPECULATIONS
from dsd_core.errors import ModelNotFound, StorageFull, UsageError
from dsd_engine.loader.capabilities import gguf_architecture
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Model
from dsd_engine.weights import toy_model
from dsd_engine.weights.hub.remote import download_checkpoint

NODES = 3
"""Number of nodes in the demo: the minimum that has a first, a middle and a last pipeline stage."""
DELAY_MS = 20.0
"""Emulated one-way latency between nodes, in milliseconds. It is typical of home connections within one country."""
CHAT_MODEL = "smollm2"
CHAT_QUESTIONS = (
    "Why is the sky blue? Answer in one sentence.",
    "Repeat this email, word for word: Hello Ann, the meeting is on Tuesday at ten in the large room. Please bring your notes. "
    "Best wishes, Tom",
)
PROMPTS = (
    "Question: Mia has 12 shells. She finds 7 more, and then gives 5 to Tom. How many shells does Mia have?\nAnswer:",
    'def reverse_words(text):\n    """Return the words of text in reverse order."""\n',
    "Question: A baker bakes 6 trays with 8 rolls each. He sells 30 rolls. How many rolls are left?\nAnswer:",
)
SHOWN_TOKENS, COMPARED_TOKENS = 96, 24
"""Token limits of the displayed completion and of the timed ones. Without speculation a token takes about 0.1 s."""


@dataclass(frozen=True, slots=True)
class _Part:
    """One part of the demo: a model and the prompts that it receives."""

    model: str
    name: str
    prompts: Sequence[str]
    is_chat: bool = False

    def inputs(self, client: SwarmClient) -> Sequence[str | Sequence[int]]:
        return [ChatHistory(client.target).prompt(each) for each in self.prompts] if self.is_chat else self.prompts

    def opening(self) -> str:
        """Return the text printed before the displayed completion."""
        return f"You: {self.prompts[0]}\nSmolLM2: " if self.is_chat else self.prompts[0]


CHAT = _Part(CHAT_MODEL, "SmolLM2-135M-Instruct, which drafts from a draft cache", CHAT_QUESTIONS, is_chat=True)
EMBEDDED = _Part(toy_model.TARGET_NAME, "the embedded model, which has a small draft model", PROMPTS)


async def demo(delay_ms: float = DELAY_MS, *, chat: bool = True) -> None:
    """Run the demo for the chat model and for the embedded model.

    Each gets three node processes, a completion coloured by token origin, and a comparison of the speculation modes. All
    processes are stopped on exit, including on Ctrl-C.
    """
    console = Console()
    if chat:
        await _chat(console, delay_ms)
    await _show(console, EMBEDDED, delay_ms)


def fetch_chat_model() -> str:
    """Download the chat model, and return its name with the commit, which nodes and client resolve without the hub.

    Raises UsageError before the weights are downloaded if llama.cpp is not installed.
    """
    model = find_model(CHAT_MODEL)
    model.runtime()
    pinned = f"{CHAT_MODEL}@{model.revision}"
    download_checkpoint(pinned)
    return pinned


async def _chat(console: Console, delay_ms: float) -> None:
    try:
        model = await asyncio.to_thread(fetch_chat_model)
    except (ModelNotFound, StorageFull, UsageError) as error:
        console.print(f"{error}. Until then the embedded model answers.\n", highlight=False, markup=False, soft_wrap=True)
    else:
        await _show(console, replace(CHAT, model=model), delay_ms)


async def _show(console: Console, part: _Part, delay_ms: float) -> None:
    """Start a local swarm for one model, stream a completion, and print the comparison of speculation modes."""
    console.print(f"Starting {NODES} nodes, {delay_ms:g} ms apart (emulated), each with a third of {part.name} ...")
    model = await asyncio.to_thread(find_model, part.model)
    same_text = await asyncio.to_thread(_same_text_options, model)
    async with (
        linked_swarm(model.name, NODES, delay=delay_ms / 1e3, options=same_text) as linked,
        SwarmClient(ClientConfig(linked.swarm.joins, model.name, trust=linked.swarm.peers)) as client,
    ):
        for node in linked.swarm.nodes:
            console.print(f"  layers {node.layers.start}:{node.layers.stop}  {node.address}  pid {node.pid}")
        prompts = part.inputs(client)
        console.print(f"\n{part.opening()}", end="", highlight=False, markup=False)
        async for chunk in client.stream(prompts[0], max_new_tokens=SHOWN_TOKENS):
            colors.show(console, chunk.tokens)
        console.print("\n\n", colors.legend(console), "\n", sep="")
        console.print(await _compare_modes(client, prompts))


def _same_text_options(model: Model) -> tuple[str, ...]:
    """Return the node options with which all speculation modes give the same text, if this llama.cpp build has them."""
    if gguf_architecture(model) is None:
        return ()
    runtime = find_model(f"{toy_model.DRAFTER_NAME}:F32").runtime("cpu")
    try:
        runtime.deterministic().load(range(1)).close()  # Only a loaded span shows whether the build exports what it takes.
    except UsageError:
        return ("--device", "cpu")
    return ("--device", "cpu", "--deterministic")


async def _compare_modes(client: SwarmClient, prompts: Sequence[str | Sequence[int]]) -> Table:
    """Time each speculation mode on the prompts, and return the result table.

    Modes are interleaved so that they see the same machine load. Each uses its own caller id; otherwise one mode's output would
    fill the draft cache for the next.
    """
    results: dict[str, list[Result]] = {mode: [] for mode in SPECULATIONS}
    for prompt in prompts:
        for mode in SPECULATIONS:
            request = client.generate(prompt, max_new_tokens=COMPARED_TOKENS, speculation=mode, caller=mode)
            results[mode].append(await request)
    columns = ("tokens/s", "acceptance", "frames", "sent", "received", "same text")
    table = Table("speculation", *columns, box=None, header_style="bold", pad_edge=False)
    plain = [result.text for result in results["off"]]
    for mode in SPECULATIONS:
        table.add_row(mode, *_row(results[mode]), "yes" if [result.text for result in results[mode]] == plain else "no")
    return table


def _row(results: Sequence[Result]) -> Sequence[str]:
    stats = [result.stats for result in results]
    accepted, judged = sum(s.accepted for s in stats), sum(s.accepted + s.rejections for s in stats)
    return (
        f"{statistics.median(s.tokens_per_second for s in stats):.1f}",
        f"{accepted / judged:.0%}" if judged else "-",
        str(sum(s.frames for s in stats)),
        f"{sum(s.bytes_sent for s in stats)} B",
        f"{sum(s.bytes_received for s in stats)} B",
    )
