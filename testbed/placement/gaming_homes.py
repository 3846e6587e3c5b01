"""Gaming PCs with the catalogue's models at their true sizes: what DSD plans for them, and what an expert could set by hand.

All figures are the memory planner's, at nominal speeds. Only the headers of the models exist, and llama.cpp does not run.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import permutations
from pathlib import Path

from dsd_core.planning.memory.hardware import CPU_BYTES_PER_SECOND
from dsd_core.planning.memory.layout import PASS_ROWS
from dsd_core.planning.memory.objective import AGENT_CONTEXT, AGENT_SLOWDOWN, TARGET_CONTEXT, UPLOAD_PASS_ROWS
from dsd_core.planning.memory.packing import MemoryDemand, Packer
from dsd_core.planning.memory.stage_plan import StagePlanner
from dsd_core.planning.partition.forecast import LAN_ROUND_TRIP_SECONDS, Forecast, Machine, forecast, nominal_speed
from dsd_core.planning.token_rate import STAGE_SECONDS
from dsd_core.sizes import GIB
from dsd_engine.llama_cpp.native.devices import CPU, GPU, Device
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader.siblings import AUTO, drafter_size
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.draft_heads import plan_head
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_node.placement.serving_plan import workload_of
from dsd_node.sizing import Sizing
from testbed.emulation.virtual_gpu.hollow_catalogue import GEMMA, GPT_OSS, QWEN_MOE, files_of
from testbed.emulation.virtual_gpu.machine import gaming_pc, mac

HOMES = ("8+8", "12+8", "12+12", "16+12", "24+8", "12+mac")
"""The GB of each PC's card. The Mac has 16 GB."""
MODELS = {
    "qwen3.6-35b": (f"unsloth/{QWEN_MOE}-GGUF/{QWEN_MOE}-UD-Q4_K_M.gguf", f"ggml-org/{QWEN_MOE}-GGUF/mtp-{QWEN_MOE}-Q8_0.gguf"),
    "qwen3.8-27b": ("unsloth/Qwen3.8-27B-GGUF/Qwen3.8-27B-UD-Q4_K_M.gguf", None),
    "gemma4-26b": (f"unsloth/{GEMMA}-GGUF/{GEMMA}-UD-Q4_K_M.gguf", f"ggml-org/{GEMMA}-GGUF/dflash-{GEMMA}-Q8_0.gguf"),
    "gpt-oss-120b": (f"ggml-org/{GPT_OSS}-GGUF/{GPT_OSS}-MXFP4.gguf", f"ggml-org/{GPT_OSS}-GGUF/eagle3-{GPT_OSS}-Q8_0.gguf"),
}
"""The file of each model, and that of its draft head unless the model's own has it."""
HOP_SECONDS = STAGE_SECONDS + LAN_ROUND_TRIP_SECONDS
DRAFTS_BY_HAND = 3
"""The drafts per round that an expert would ask for. A hybrid needs a snapshot for each."""
MAC_BYTES_PER_SECOND, MAC_FREE_RAM_GIB = 90e9, 11
UP = Sizing(options=MemoryOptions(may_quantise_kv=True, drafter_loan=Path("drafter")), drafter=AUTO)
"""The sizing of `dsd up` without options."""


@dataclass(frozen=True, slots=True)
class ByHand:
    """The best that `-ts` and `--n-cpu-moe` can do: with the head, without a draft model, and with the context that is due."""

    seconds: float
    """The time per token; infinite if the model does not fit in this way."""
    context: int
    """AGENT_CONTEXT where that costs at most AGENT_SLOWDOWN with the usual passes, and else TARGET_CONTEXT."""


class HollowTarget:
    """One of MODELS, whose sparse files lie in `folder`."""

    def __init__(self, name: str, folder: Path) -> None:
        own, head = MODELS[name]
        model = find(str(_write(own, folder)))
        assert model is not None
        self._model = model
        head_weights = Weights.of([LocalFile.open(_write(head, folder))]) if head else model.weights
        self._head = plan_head(head_weights, model.weights, model.cutter)
        self._drafts = drafter_size(model, AUTO)
        self._machines: dict[tuple[str, Sizing], Machine] = {}

    def machine(self, card: str, sizing: Sizing = UP) -> Machine:
        if (card, sizing) not in self._machines:
            model, memory = self._model, _memory_of(card)
            runtime = GgufRuntime(memory.devices[0], model.shape, model.weights, model.cutter, options=sizing.options)
            hardware = memory.hardware().without(sizing.options.reserved)
            workload, parts = workload_of(model, sizing, self._drafts), runtime.parts()
            planner = StagePlanner(parts, hardware, workload, runtime.with_head(self._head).parts())
            self._machines[card, sizing] = Machine(card, planner, nominal_speed(parts, hardware, runtime.head_layers()), card)
        return self._machines[card, sizing]

    def machines(self, home: str, sizing: Sizing = UP) -> list[Machine]:
        """Return the machines of a home such as "16+12", named as in "16a" and "12b"."""
        cards = zip(home.split("+"), "abc", strict=False)
        return [replace(self.machine(card, sizing), name=card + letter) for card, letter in cards]

    def forecast(self, home: str, sizing: Sizing = UP) -> Forecast | None:
        return forecast(self.machines(home, sizing))

    def by_hand(self, home: str) -> ByHand:
        cards = home.split("+")
        short, long = (self._fastest_by_hand(cards, context, PASS_ROWS) for context in (TARGET_CONTEXT, AGENT_CONTEXT))
        due = AGENT_CONTEXT if long <= AGENT_SLOWDOWN * short < math.inf else TARGET_CONTEXT
        return ByHand(self._fastest_by_hand(cards, due, UPLOAD_PASS_ROWS), due)

    def _fastest_by_hand(self, cards: Sequence[str], context: int, upload_rows: int) -> float:
        """Try each card alone, and every cut between each two."""
        layers = range(self._model.shape.num_layers)
        seconds = {card: self._seconds_by_hand(card, context, upload_rows) for card in cards}
        ways = [seconds[card][layers] for card in cards]
        for first, last in permutations(cards, 2):
            ways += [seconds[first][layers[:cut]] + HOP_SECONDS + seconds[last][layers[cut:]] for cut in layers[1:]]
        return min(ways)

    def _seconds_by_hand(self, card: str, context: int, upload_rows: int) -> dict[range, float]:
        """Return a token's time in each span at an end of the model. Passes that upload experts have `upload_rows` rows."""
        machine, layers = self.machine(card), range(self._model.shape.num_layers)
        assert machine.planner.head_parts is not None
        plain, with_head = Packer(machine.planner.parts), Packer(machine.planner.head_parts)
        snapshots = DRAFTS_BY_HAND if any(layer.snapshot_bytes for layer in plain.parts.layers) else 0
        demands = [MemoryDemand(context, 1, rows, snapshots) for rows in (PASS_ROWS, upload_rows)]

        def seconds(span: range) -> float:
            is_last = span.stop == len(layers)
            packer = with_head if is_last else plain
            small, large = (packer.fastest(span, machine.planner.hardware, demand) for demand in demands)
            if small is None or span in packer.parts.refused:
                return math.inf
            layout = large if large and small.uploads else small
            return layout.relative_time * machine.speed.layer_seconds + (machine.speed.head_seconds if is_last else 0.0)

        return {span: seconds(span) for cut in layers for span in (layers[: cut + 1], layers[cut:])}


def token_seconds(found: Forecast) -> float:
    """Return a token's time as `ByHand` counts it: without drafts, and without the hosts' work."""
    return found.pass_seconds + HOP_SECONDS * (len(found.stages) - 1)


def _write(name: str, folder: Path) -> Path:
    repository, _, file = name.rpartition("/")
    return files_of(repository)[file].write(folder / file)


def _memory_of(card: str) -> MachineMemory:
    is_mac = card == "mac"
    spec = replace(mac(16), ram_gib=MAC_FREE_RAM_GIB) if is_mac else gaming_pc(int(card))
    (gpu,) = spec.cards
    name, total = "metal" if is_mac else "cuda", int(gpu.gib * GIB)
    devices = Device(name, card, GPU, 0, total, total - gpu.foreign_bytes - gpu.driver_bytes), Device("cpu", "", CPU, 1, 0, 0)
    speeds = {name: MAC_BYTES_PER_SECOND if is_mac else gpu.bandwidth, "cpu": CPU_BYTES_PER_SECOND}
    return MachineMemory("auto", devices, int(spec.ram_gib * GIB), speeds=speeds)
