"""Time coding agents' turns over HTTP at several depths of context, on DSD and on llama-server with RPC.

    python -m benchmarks devices agent_turns --tokenizer VOCABULARY --template TEMPLATE --rpc DIR
    python -m benchmarks devices agent_turns --tokenizer VOCABULARY --template TEMPLATE --agents 4 --depths 500,30000
    python -m benchmarks devices agent_turns --tokenizer VOCABULARY --template TEMPLATE --targets llama,hybrid,hybrid-head

The published files are llama.cpp's models/ggml-vocab-qwen2.gguf and models/templates/Qwen3-Coder.jinja. The machines are
emulated, and the weights random. Both programs sample as the card of the profile's model says. Times are means over the turns,
and each ratio has its 95 % interval; `--margin 4` goes on until those of TPOT are within ±4 %. The host's time per round is
that in which no GPU computes, so it includes the links.

A hybrid on `dense-12gb` has the memory of two cards: its stages get the KV cache that the planner gives Qwen3.8 27B on them,
and another conversation asks for a title before each run. More agents or deeper ones may need larger `--cards`.
llama-server has no limit of memory, but gets a q8_0 KV cache if either stage does.

The next prompt leaves an answer out, like reasoning, and a conversation restarts once it has grown by 1,500 tokens and a tenth.
The programs write different texts, so a turn's TPOT varies by up to a sixth. The user's machine has DSD's first stage and RPC's
last layers, so on three machines a token crosses the network three times in DSD and four times in RPC. A drafter and a stage
share their GPU equally. RPC's rejection sampling accepts 78 % of a head's drafts, and DSD's shared noise 75 %.

llama-server runs without `--spec-draft-p-min`, as llama.cpp advises for sampled drafts, and without `--backend-sampling`, which
does not work with the grammar of tools. It keeps the default `-ub`, since 64 brings the first token no sooner.

A pass pays for the KV cells that CUDA would read. In llama-server, those are a row's own conversation. DSD's rows pay for all
sessions on the bundled build; on 1.0 for those in the pass, or only for their own if the drafts are chains of one length.
A hybrid's state has 150 MiB. Each copy costs 0.4 ms on `dense`, and its way to or from the host 16 ms.
Beyond 4,096 tokens, the untimed first prefill is free, so DSD's stages miss a prefill's fixed cost, which lengthens its TTFT.
"""

import argparse
import asyncio
import shlex
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path

from rich.console import Console

from benchmarks.devices import agent_report, settings
from benchmarks.devices.agent_models import cached_models
from benchmarks.devices.agent_runs import MAX_ATTEMPTS, MAX_PAID_DEPTH, Contender, Length, Work, alternate, longest_conversation
from benchmarks.devices.agent_servers import Bed, Server, gateway
from benchmarks.devices.cards import MODEL, PROFILE, README_CARDS, UNLIMITED, Cards, Demand
from benchmarks.devices.coding_agent import Agent, Titles
from benchmarks.devices.llama_server import LlamaServer
from benchmarks.option_types import list_of, not_negative, positive
from dsd_core.errors import UsageError
from testbed.emulation.gpu_profiles import LINKS, PROFILES, Profile


@dataclass(frozen=True, slots=True)
class Target:
    """A model, and where DSD gets its drafts."""

    is_hybrid: bool
    has_drafter: bool = True
    has_head: bool = False

    @property
    def flags(self) -> list[str]:
        """The gateway's flags. Without a source of drafts, it decodes plainly."""
        return [] if self.has_drafter or self.has_head else ["--speculation", "off"]


TARGETS = {
    "llama": Target(is_hybrid=False),
    "llama-plain": Target(is_hybrid=False, has_drafter=False),
    "hybrid-plain": Target(is_hybrid=True, has_drafter=False),
    "hybrid": Target(is_hybrid=True),
    "hybrid-head": Target(is_hybrid=True, has_drafter=False, has_head=True),
    "hybrid-both": Target(is_hybrid=True, has_head=True),
}


def _target(name: str) -> str:
    if name not in TARGETS:
        raise argparse.ArgumentTypeError(f"choose from {', '.join(TARGETS)}")
    return name


def _parser() -> argparse.ArgumentParser:
    parser = settings.step_parser("agent_turns", __doc__)
    add = parser.add_argument
    add("--tokenizer", type=Path, required=True, metavar="FILE", help="a GGUF file with a tokenizer")
    add("--template", type=Path, required=True, metavar="FILE", help="a chat template")
    targets = f"of {', '.join(TARGETS)}; RPC runs the last (%(default)s)"
    add("--targets", type=list_of(_target), default="llama", metavar="NAME,...", help=targets)
    add("--profile", choices=PROFILES, default="dense", help="(%(default)s)")
    cards = f"whose memory {MODEL} is planned for, or {UNLIMITED} ({README_CARDS} for hybrids on two of {PROFILE})"
    add("--cards", metavar="GB+GB", help=cards)
    add("--link", choices=LINKS, default="lan", help="(%(default)s)")
    add("--machines", type=positive, default=2, metavar="N", help="(%(default)s)")
    add("--agents", type=list_of(positive), default="1", metavar="N,...", help="at the same time (%(default)s)")
    add("--depths", type=list_of(positive), default="500,90000", metavar="N,...", help="about, in tokens (%(default)s)")
    add("--runs", type=positive, default=4, metavar="N", help="of each program at each depth (%(default)s)")
    add("--margin", type=positive, metavar="PERCENT", help="then go on until TPOT's ratios are this sure, such as 4")
    add("--minutes", type=not_negative, default=10, metavar="N", help="after which that ends at each depth (%(default)s)")
    add("--attempts", type=positive, default=MAX_ATTEMPTS, metavar="N", help="at a run without steal (%(default)s)")
    add("--turns", type=positive, default=1, metavar="N", help="of each agent in a run (%(default)s)")
    add("--result-tokens", type=positive, default=100, metavar="N", help="of each turn's tool result (%(default)s)")
    add("--tokens", type=positive, default=128, metavar="N", help="of each answer (%(default)s)")
    add("--flags", type=shlex.split, default=[], help="of DSD's gateway, such as --flags='--speculation off'")
    add("--without-late-inputs", action="store_true", help="also time DSD with no frame sent ahead of its inputs")
    add("--rpc", type=Path, metavar="DIR", help="also run llama.cpp's RPC, whose programs are in DIR")
    add("--rpc-drafts", type=list_of(int), default="0,1,2,3,4,6,8,12", metavar="K,...", help="draft lengths (%(default)s)")
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="reused or made (%(default)s)")
    return parser


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    profile = PROFILES[given.profile]
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(max(given.agents) + 1))
    async with AsyncExitStack() as stack:
        gateways: dict[str, Server] = {}
        for name in given.targets:
            bed = await asyncio.to_thread(_bed, TARGETS[name], profile, given)
            gateways |= await _start_gateways(name, bed, given, stack)
        for depth, agents in product(given.depths, given.agents):
            own, rivals = await _measure(bed, gateways, agents, depth, given)
            title = f"Emulated: {settings.Setting(given.profile, given.machines, given.link)}; agents: {agents}"
            title += f"; cards: {bed.cards.name if bed.cards else UNLIMITED}"
            Console(width=settings.TABLE_WIDTH).print(*agent_report.tables(own, rivals, title))
            if given.margin and not agent_report.is_sure(own, rivals, given.margin / 100):
                print(f"The time ran out before TPOT's ratios were within ±{given.margin} %; raise --minutes.")


def _work(given: argparse.Namespace) -> Work:
    return Work(given.turns, given.result_tokens, given.tokens)


def _bed(target: Target, profile: Profile, given: argparse.Namespace) -> Bed:
    if cards := _cards(target, given):
        for number, cache in enumerate(cards.caches, 1):
            print(f"On {cards.name}, stage {number} has {cache}.")
    files = given.models, given.tokenizer, given.template
    kv_cache_type = cards.kv_cache_type if cards else "f16"
    models = cached_models(*files, profile.width, is_hybrid=target.is_hybrid, kv_cache_type=kv_cache_type)
    return Bed(models, profile, given.machines, LINKS[given.link], cards)


def _cards(target: Target, given: argparse.Namespace) -> Cards | None:
    """Plan the memory of a target's stages, or return None if it is unlimited. Raises UsageError."""
    are_hybrids = all(TARGETS[name].is_hybrid for name in given.targets)
    is_readmes_pair = are_hybrids and given.profile == PROFILE and given.machines == 2
    name = given.cards or (README_CARDS if is_readmes_pair else UNLIMITED)
    if name == UNLIMITED:
        return None
    if not are_hybrids:
        raise UsageError(f"--cards plans for {MODEL}, which is a hybrid", "choose only hybrids with --targets")
    agents = max(given.agents)
    tokens = agents * longest_conversation(max(given.depths), _work(given))
    return Cards.planned(name, Demand(given.machines, agents, tokens, target.has_drafter, target.has_head))


async def _start_gateways(name: str, bed: Bed, given: argparse.Namespace, stack: AsyncExitStack) -> dict[str, Server]:
    """Start DSD for the target `name`, once for each variant, and return the gateways by their labels."""
    target = TARGETS[name]
    flags = [*given.flags, *target.flags]
    start = partial(gateway, models=bed.models, flags=flags, has_drafter=target.has_drafter, has_head=target.has_head)
    variants = [True, False] if given.without_late_inputs else [True]
    gateways = {}
    for has_late_inputs in variants:
        label = "DSD" if given.targets == ["llama"] else f"DSD, {name}"
        if not has_late_inputs:
            label += ", no late inputs"
        machines = stack.enter_context(bed.machines())
        gateways[label] = await stack.enter_async_context(start(machines, has_late_inputs=has_late_inputs))
    return gateways


async def _measure(
    bed: Bed, gateways: Mapping[str, Server], agents: int, depth: int, given: argparse.Namespace
) -> tuple[list[Contender], list[Contender]]:
    """Return DSD's contenders and RPC's, with their timed runs."""

    work = _work(given)
    own = [
        Contender(name, server, [Agent(number, depth, agents, bed.profile.sampling) for number in range(agents)])
        for name, server in gateways.items()
    ]
    for contender in own:
        contender.titles = Titles() if bed.cards else None
        print(f"{contender.name}: prefilling about {depth:,} tokens for each agent", file=sys.stderr)
        await contender.fill(is_free=depth > MAX_PAID_DEPTH)
        await contender.run(replace(work, turns=1))  # DSD learns what passes cost at this depth.
    async with AsyncExitStack() as stack:
        rivals: list[Contender] = []
        if given.rpc:
            untuned = LlamaServer(given.rpc, bed, stack.enter_context(bed.machines()), agents, depth)
            best = await untuned.at_its_best(given.rpc_drafts)
            rivals.append(await stack.enter_async_context(best.warm()))

        def is_sure() -> bool:
            return given.margin is None or agent_report.is_sure(own, rivals, given.margin / 100)

        await alternate([*own, *rivals], work, Length(given.runs, is_sure, 60 * given.minutes), given.attempts)
    return own, rivals
