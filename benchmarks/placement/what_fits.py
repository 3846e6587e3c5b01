"""Print the tables of machines and models of docs/SIZING.md, from `dsd up` with default flags on virtual GPUs.

    python -m benchmarks what_fits [--home TEXT] [--model TEXT] [--predict]

It needs Linux and a C compiler. The models have their true sizes, but no weights. Each machine has a user, and so a drafter.

A star marks a prediction by the same planner and choice of split. Weights in host memory are not run: the host's own CPU would
compute them for all machines at once, and its speed would decide the split. The table of small machines has only predictions.
"""

import argparse
import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from dsd_core.backends.find import find_model
from dsd_core.backends.llama_cpp.runtime import GgufRuntime
from dsd_core.backends.siblings import AUTO, drafter_size
from dsd_core.pipelines.memory.memory_plan import Workload
from dsd_core.pipelines.partition.members import SpanHolder, Speed
from dsd_core.pipelines.partition.split_choice import SplitChoice
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.sizing import SESSION_POSITIONS, SESSIONS
from testbed.emulation.virtual_gpu.machine import MachineSpec, mac, pc, strix_halo
from testbed.emulation.virtual_gpu.placement import Placement, placement_of
from testbed.emulation.virtual_gpu.rig import Rig, open_rig
from testbed.emulation.virtual_gpu.swarm import dsd_up

SMALL_MODELS = ("Qwen3-8B", "Qwen3.5-27B", "Qwen3.6-35B-A3B")
SMALL_HOMES = {
    "2 laptops: 6 GB GPU, 16 GB RAM": (2, pc(6, ram_gib=12)),
    "2 gaming PCs: 12 GB GPU, 32 GB RAM": (2, pc(12, ram_gib=28)),
    "2 gaming PCs: 16 GB GPU, 32 GB RAM": (2, pc(16, ram_gib=28)),
}
MODELS = ("Qwen3-30B-A3B", "Llama-3.3-70B", "gpt-oss-120B", "MiniMax-M2")
HOMES = {
    "2 PCs: 12 GB GPU, 32 GB RAM": (2, pc(12, ram_gib=28)),
    "2 PCs: 24 GB GPU, 64 GB RAM": (2, pc(24, ram_gib=60)),
    "3 PCs: 24 GB GPU, 64 GB RAM": (3, pc(24, ram_gib=60)),
    "3 Macs of 32 GB": (3, replace(mac(32), ram_gib=28)),
    "2 Strix Halo of 128 GB": (2, replace(strix_halo(), ram_gib=28)),
}
"""The number and kind of machines. Other programs take 4 GiB of each one's RAM."""
ROUND_TRIP_SECONDS = 0.001


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--home", default="", help="only the homes whose names contain this")
    parser.add_argument("--model", default="", help="the same for models")
    parser.add_argument("--predict", action="store_true", help="only run the planner and the choice of the split")
    given = parser.parse_args(arguments)
    with open_rig() as rig:
        for title, names, homes in (("small machines", SMALL_MODELS, SMALL_HOMES), ("machines", MODELS, HOMES)):
            models = [rig.model(name) for name in names if given.model in name]
            chosen = [home for home in homes if given.home in home]
            if not (models and chosen):
                continue
            only_predicts = given.predict or homes is SMALL_HOMES
            print(f"\n| {title} | {' | '.join(map(heading, models))} |\n{'|---' * (1 + len(models))}|")
            for home in chosen:
                cells = [await _cell(rig, model, *homes[home], only_predicts=only_predicts) for model in models]
                print(f"| {home} | {' | '.join(cells)} |", flush=True)


def heading(model: Path) -> str:
    return f"{model.stem}, {model.stat().st_size / 1e9:.0f} GB"


async def _cell(rig: Rig, model: Path, count: int, spec: MachineSpec, *, only_predicts: bool) -> str:
    """Return one cell of the table. A star marks a prediction."""
    if (placement := await asyncio.to_thread(predict, rig, model, count, spec)) is None:
        return "no"
    if only_predicts or placement.tier != "GPU":
        return f"{placement}*"
    return str(await run(rig, model, count, spec))


def predict(rig: Rig, model: Path, count: int, spec: MachineSpec) -> Placement | None:
    """Return what `count` machines would agree on at their nominal speeds, or None if they cannot hold the model."""
    source, bandwidth = find_model(str(model)), spec.cards[0].bandwidth
    with rig.machine(spec).entered():
        runtime = source.runtime("auto")
    assert isinstance(runtime, GgufRuntime)
    assert runtime.machine is not None
    drafter = drafter_size(source, AUTO)
    workload = Workload(SESSION_POSITIONS, SESSIONS, 1, source.shape.max_positions, drafter.memory)
    workload = replace(workload, drafter_gives_way=True, drafter_spares_context=drafter.is_general)
    runtime = runtime.planned(replace(runtime.machine, speeds={runtime.device: bandwidth}), workload)
    plan, parts = ServingPlan(source, runtime, runtime.size(SESSION_POSITIONS), memory=0), runtime.parts()

    read_bytes = sum(layer.weights + layer.experts * parts.active_share for layer in parts.layers) / len(parts.layers)
    speed, offer = Speed(1.0, runtime.head_layers()).scaled(read_bytes / bandwidth), plan.offer()
    links = dict.fromkeys(map(str, range(count)), ROUND_TRIP_SECONDS)
    machine = SpanHolder("", range(0), speed, offer.reach, is_serving=False, round_trips=links, profile=offer.profile)
    members = [replace(machine, peer=peer) for peer in links]
    if (split := SplitChoice(len(parts.layers), parts.refused).choose(members)) is None:
        return None
    layouts = list(filter(None, map(plan.planner.layout, split.spans.values())))
    return Placement([layout.describe() for layout in layouts], min(map(plan.planner.context_tokens, layouts)))


async def run(rig: Rig, model: Path, count: int, spec: MachineSpec) -> Placement:
    """Start `dsd up` on `count` machines, and return what the founder's gateway says of the swarm."""
    machines = [rig.machine(spec) for _ in range(count)]
    try:
        async with dsd_up(rig, model, machines) as members:
            return await placement_of(members)
    finally:
        rig.remove_machines()
