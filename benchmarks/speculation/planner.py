"""Run the speculation planner on simulated GPUs in virtual time, against an ideal llama-server with RPC.

Host work is free for both, so the result is what the policy alone achieves. The rival batches all agents, runs one machine at a
time, always replays its graphs, has a KV cache for each agent, and has its best fixed draft length. Nothing is prefilled.
"""

import argparse
import asyncio
from collections.abc import Sequence
from itertools import product, takewhile
from statistics import fmean

from rich.console import Console
from rich.table import Table

from benchmarks.option_types import list_of, positive
from dsd_core.speculation.schedules.streaming import Streaming
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import FREE_HOST, Gpus, GpuWorld, Rig, curve_of
from testbed.emulation.virtual_time import Acceptance, acceptance
from testbed.workload import WIDTH, numbers

LOADS = ((1, 1400), (1, 94_000), (4, 1300), (4, 32_000))
"""The agents, and the context of each in tokens."""
MAX_RPC_DRAFTS = 12


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--profiles", type=list_of(str), default=",".join(PROFILES), metavar="NAME,...", help="(%(default)s)")
    add("--shares", type=numbers, default=[0.5, 0.5], metavar="X,...", help="of each stage; the first drafts (%(default)s)")
    add("--acceptance", type=float, default=0.76, metavar="P", help="of first candidates (%(default)s)")
    add("--tokens", type=positive, default=500, metavar="N", help="of each answer, up to 1,999 (%(default)s)")
    add("--kv-rows", action="store_true", help="DSD's stages skip KV cells, as llama.cpp 1.0 does on CUDA and Metal")
    given = parser.parse_args(arguments)
    if unknown := set(given.profiles) - PROFILES.keys():
        parser.error(f"there is no profile {min(unknown)}; choose from {', '.join(PROFILES)}")
    columns = "profile", "agents", "depth", "RPC, ms", "DSD, ms", "speedup", "rows", "sessions", "graphs replayed", "GPUs busy"
    table = Table(*columns, title="TPOT and passes in simulation, with free host work")
    for name, (agents, depth) in product(given.profiles, LOADS):
        rig = Rig(Gpus(PROFILES[name], tuple(given.shares), host=FREE_HOST, depth=depth, has_kv_rows=given.kv_rows))
        texts = [acceptance(given.acceptance, seed=seed + 1) for seed in range(agents)]
        for text in texts:
            GpuWorld(Streaming(), text, rig)
        own, rival, first = rig.answer(given.tokens), ideal_rpc(rig.gpus, texts, given.tokens), rig.stages[0]
        times = f"{rival:.1f}", f"{own:.1f}", f"{rival / own:.2f}"
        sizes = f"{first.model.rows / first.model.passes:.1f}", f"{fmean(map(len, first.batches)):.1f}"
        busy = ", ".join(f"{stage.gpu.busy / rig.now:.2f}" for stage in rig.stages)
        table.add_row(name, str(agents), f"{depth:,}", *times, *sizes, f"{first.model.replays / first.model.passes:.2f}", busy)
        await asyncio.sleep(0)  # lets a stop signal through
    Console(width=WIDTH).print(table)


def ideal_rpc(gpus: Gpus, texts: Sequence[Acceptance], tokens: int) -> float:
    """Return the TPOT in ms of blocking speculation on all texts at once, at its best draft length."""
    target, step = curve_of(gpus.profile.target), curve_of(gpus.profile.drafter).seconds(len(texts))

    def tpot(drafts: int) -> float:
        rounds = committed = 0
        for text in texts:
            place = 1
            while place < tokens:
                place += 1 + len(list(takewhile(lambda rank: rank == 1, text.ranks[place : place + drafts])))
                rounds += 1
            committed += place - 1
        rows, attention = len(texts) * (drafts + 1), len(texts) * gpus.attention(drafts + 1)
        return (1000 * (target.seconds(rows) + drafts * step) + attention) * rounds / committed

    return min(map(tpot, range(MAX_RPC_DRAFTS + 1)))
