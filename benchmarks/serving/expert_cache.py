"""Count the bytes of experts that a chat reads from RAM, with llama.cpp's expert cache and with static placement.

    python -m benchmarks expert_cache [--models DIR] [--turns N] [--tokens N] [--cpu-share SHARE] [--drafter recall]

`dsd up` serves the real Granite mixture on two virtual GPUs, each of which has memory for a third of its experts. The cache
then gets just that memory. The cards count their uploads, and llama.cpp the misses that the CPU computes. With static
placement, the cards take over even one-row passes from the CPU, so that they count every expert that is read. They
compute on the CPU, so nothing is timed. It needs Linux, a C compiler and llama.cpp 1.0.

Prompts count too. A slow host may cut them in two, which reads more and rounds differently, so compare the counts and the
answers only of sides with equally many passes.
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

import httpx
from rich.console import Console
from rich.table import Table

from benchmarks.option_types import positive
from benchmarks.real_models.model_files import model_file
from dsd_client.cli.bench.expert_cache import measuring_expert_caches
from dsd_client.cli.bench.stage_profile import graph_counts
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_core.errors import DsdError
from dsd_core.planning.memory.hardware import CPU_BYTES_PER_SECOND, Gpu, Hardware
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.sizes import GIB, MIB
from dsd_core.wire.profile import ExpertCacheStats
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader.siblings import NO_DRAFTER
from dsd_engine.loader.stated_machine import has_llama_cpp_1_0
from dsd_node.placement.serving_plan import workload_of
from dsd_node.sizing import DEFAULT_SIZING
from testbed.emulation.virtual_gpu.card import CardSpec
from testbed.emulation.virtual_gpu.machine import Machine, MachineSpec
from testbed.emulation.virtual_gpu.placement import placement_of
from testbed.emulation.virtual_gpu.rig import Rig, open_rig
from testbed.emulation.virtual_gpu.swarm import REQUEST_SECONDS, dsd_up_computing

PUBLISHER, MODEL = "ibm-granite", "granite-3.1-1b-a400m-instruct-Q8_0"
QUESTIONS = (
    "I want to grow tomatoes on a balcony that faces west. What should I know before I start?",
    "Write a Python function that tells me when to water them, given the temperatures of the last days.",
    "Six plants need 1.5 litres a day each. How many 10-litre cans is that in June? Work it out step by step.",
    "Now write a friendly note that asks my neighbour to look after them while I am away.",
)
CARD = CardSpec(8, computes=True)
PC = MachineSpec((CARD,), cpu_bandwidth=CPU_BYTES_PER_SECOND)
BUDGETS_PER_LAYER = 8
"""The memory budgets that are tried within the size of one layer's experts."""


@dataclass(frozen=True, slots=True)
class Stage:
    layers: range
    memory: int
    """The GPU budget with which static placement keeps a third of the layers' experts on the card."""
    resident_bytes: int
    """The size of that third."""
    expert_bytes: int
    """The average size of one expert."""


@dataclass(frozen=True, slots=True)
class Chat:
    model: Path
    questions: Sequence[str]
    tokens: int
    """The most tokens of each answer."""
    drafter: str


@dataclass(frozen=True, slots=True)
class ChatCounts:
    """The work of both cards for one chat, prompts included."""

    layouts: Sequence[str]
    context: int
    answers: Sequence[str]
    tokens: int
    """The tokens of the answers."""
    passes: int
    """The first stage's forward passes. The host's speed decides how prompts are cut, and each piece reads most experts."""
    expert_bytes: int
    gpu_bytes: int
    """The peak of the cards' memory."""
    hits: int
    misses: int

    @property
    def bytes_per_token(self) -> float:
        return self.expert_bytes / self.tokens


async def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="reused or made (%(default)s)")
    add("--target", type=Path, metavar="FILE", help="another mixture, as a GGUF file")
    add("--turns", type=positive, default=len(QUESTIONS), metavar="N", help="at most %(default)s")
    add("--tokens", type=positive, default=96, metavar="N", help="of each answer, at most (%(default)s)")
    add("--cpu-share", type=float, default=0.0, metavar="SHARE", help="of the cache's misses (%(default)s)")
    add("--drafter", default="none", metavar="NAME", help="as for dsd up; drafts depend on the host's speed (%(default)s)")
    given = parser.parse_args(arguments)
    model = (given.target or model_file(given.models, MODEL, PUBLISHER)).resolve()
    with open_rig(library.find()) as rig:
        chat, stages = Chat(model, QUESTIONS[: given.turns], given.tokens, given.drafter), plan_stages(rig, model)
        static = await count_chat(rig, chat, stages, None)
        cached = await count_chat(rig, chat, stages, given.cpu_share)
    Console().print(table_of(static, cached))
    if static.passes != cached.passes:
        print("the prompts were cut differently, which distorts the ratio and may change the answers; use an idle host")
    print(f"same answers: {'yes' if static.answers == cached.answers else 'no'}")
    ratio = cached.bytes_per_token / static.bytes_per_token
    print(f"bytes of experts read from RAM per token, cached over static: {ratio:.2f}")


def plan_stages(rig: Rig, model: Path) -> list[Stage]:
    """Halve the model, and find each half's budget."""
    source = find(str(model))
    if source is None or not has_llama_cpp_1_0(source.runtime("cpu")):
        raise DsdError("the expert cache needs a GGUF file and llama.cpp 1.0", "run `dsd setup`", f"set {library.VARIABLE}")
    with rig.machine(PC).entered():
        parts = source.runtime("auto").parts()
    workload, count = workload_of(source, DEFAULT_SIZING, NO_DRAFTER), source.shape.num_layers

    def stage_of(layers: range) -> Stage:
        def holds_a_third(budget: int) -> bool:
            hardware = Hardware(None, (Gpu("cuda", budget, CARD.bandwidth),), spreads=True)
            layout = MemoryPlanner(parts, hardware, workload).layout(layers)
            return layout is not None and (layout.cpu_layers, layout.host_experts) == (0, _static_host_layers(layers))

        experts = [layer.experts for layer in parts.layers[layers.start : layers.stop]]
        budgets = range(0, int(CARD.gib * GIB) if max(experts) else 0, max(1, max(experts) // BUDGETS_PER_LAYER))
        # A larger budget may spill more again, for a longer context.
        suitable = next((list(run) for suits, run in groupby(budgets, holds_a_third) if suits), None)
        if suitable is None:
            raise DsdError(f"no budget holds a third of the experts of {model.name}", "choose a small mixture of experts")
        one_expert = sum(experts) // (len(layers) * source.cutter.model.number("expert_count"))
        return Stage(layers, suitable[len(suitable) // 2], sum(experts[_static_host_layers(layers) :]), one_expert)

    return [stage_of(range(count // 2)), stage_of(range(count // 2, count))]


def machine_for(rig: Rig, stage: Stage) -> Machine:
    machine = rig.machine(PC)
    machine.card.set_time_scale(0)
    machine.environment |= {"DSD_DEVICE": "cuda,cpu", "DSD_MEMORY": str(stage.memory / GIB), "DSD_SHARE_WEIGHTS": "false"}
    return machine


def _static_host_layers(layers: range) -> int:
    return len(layers) - len(layers) // 3


def _require_layout(layouts: Sequence[str], stage: Stage, *, has_cache: bool) -> None:
    stop = stage.layers.stop if has_cache else stage.layers.start + _static_host_layers(stage.layers)
    expected = f"experts of {stage.layers.start}:{stop} in host memory"
    if not any(expected in layout and ("expert cache" in layout) == has_cache for layout in layouts):
        raise DsdError(f"the nodes have loaded {' and '.join(layouts)}, and not the {expected}", "see their logs")


async def count_chat(rig: Rig, chat: Chat, stages: Sequence[Stage], cpu_share: float | None) -> ChatCounts:
    """Serve a chat with caches of that CPU share, or for None with static placement."""
    machines = [machine_for(rig, stage) for stage in stages]
    for machine, stage in zip(machines, stages, strict=True):
        cache = {"DSD_EXPERT_CACHE": str(stage.resident_bytes / GIB), "DSD_EXPERT_CACHE_CPU_SHARE": str(cpu_share)}
        machine.environment |= {"DSD_EXPERT_CACHE": "off", "GGML_OP_OFFLOAD_MIN_BATCH": "1"} if cpu_share is None else cache
    flags = f"--drafter={chat.drafter}", "--prefix-cache-disk=0"
    layers = [f"{stage.layers.start}:{stage.layers.stop}" for stage in stages]
    cards, caches = [machine.card for machine in machines], dict[int, ExpertCacheStats]()
    async with (
        dsd_up_computing(chat.model, machines, *flags, layers=layers) as members,
        httpx.AsyncClient(base_url=members[0].url, timeout=REQUEST_SECONDS, trust_env=False) as http,
        SwarmClient(
            ClientConfig(members[0].home.client_options()["join"], chat.model, "none", data_dir=members[0].home.client_dir)
        ) as client,
    ):
        placement = await placement_of(members)
        for stage in stages:
            _require_layout(placement.layouts, stage, has_cache=cpu_share is not None)
        # Beside a cached conversation, nodes run no synthetic passes, which would be counted too.
        await _answer(http, [{"role": "user", "content": "Hello."}], 1)
        pipeline = await client._opener.pipeline()
        async with measuring_expert_caches(pipeline, caches):
            before = await graph_counts(pipeline[0])
            for card in cards:
                card.reset_counts()
            answers, tokens = await _converse(http, chat)
            counts = [card.counts() for card in cards]
            passes = (await graph_counts(pipeline[0])).passes - before.passes
    if cpu_share is not None and sum(stats.is_current for stats in caches.values()) < len(stages):
        raise DsdError("a stage has not counted its cache's misses", "see its log")
    uploaded = sum(each.up.weights.nbytes for each in counts)
    on_cpu = sum(stats.misses * stages[number - 1].expert_bytes - stats.uploaded_bytes for number, stats in caches.items())
    peak = sum(card.total_bytes - each.min_free_bytes for card, each in zip(cards, counts, strict=True))
    hits, misses = sum(stats.hits for stats in caches.values()), sum(stats.misses for stats in caches.values())
    return ChatCounts(placement.layouts, placement.context, answers, tokens, passes, uploaded + on_cpu, peak, hits, misses)


async def _converse(http: httpx.AsyncClient, chat: Chat) -> tuple[list[str], int]:
    """Return the answers, and their tokens."""
    messages, answers, tokens = [], [], 0
    for question in chat.questions:
        messages.append({"role": "user", "content": question})
        answer, count = await _answer(http, messages, chat.tokens)
        messages.append({"role": "assistant", "content": answer})
        answers.append(answer)
        tokens += count
        print(f"turn {len(answers)}: {count} tokens", file=sys.stderr)
    return answers, tokens


async def _answer(http: httpx.AsyncClient, messages: Sequence[dict[str, str]], tokens: int) -> tuple[str, int]:
    """Return the greedy answer, and its tokens."""
    body = {"messages": messages, "max_tokens": tokens, "temperature": 0, "reasoning_budget_tokens": -1}
    response = await http.post("/v1/chat/completions", json=body)
    if response.is_error:
        raise DsdError(f"the gateway answered {response.status_code}: {response.json()['error']['message']}")
    return response.json()["choices"][0]["message"]["content"] or "", response.json()["usage"]["completion_tokens"]


def table_of(static: ChatCounts, cached: ChatCounts) -> Table:
    table, both = Table("", "static", "cached", title="One chat on two virtual GPUs"), (static, cached)
    table.add_row("layouts", *("\n".join(sorted(each.layouts)) for each in both))
    table.add_row("context, tokens", *(f"{each.context:,}" for each in both))
    table.add_row("GPU memory of both, MiB", *(f"{each.gpu_bytes / MIB:,.0f}" for each in both))
    table.add_row("tokens of the answers", *(str(each.tokens) for each in both))
    table.add_row("forward passes", *(str(each.passes) for each in both))
    table.add_row("hits and misses", "-", f"{cached.hits:,} and {cached.misses:,}")
    table.add_row("experts from RAM, MiB per token", *(f"{each.bytes_per_token / MIB:,.1f}" for each in both))
    return table
