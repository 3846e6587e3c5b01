"""The steps in their order. Run as a module, this performs one, and prints each of its checks as a line of JSON."""

import asyncio
import json
import sys
import traceback
from collections.abc import Callable, Coroutine
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from benchmarks.gpu import faults, inventory, passes, pytorch_races, two_pcs
from benchmarks.gpu.report import Check, Verdict
from benchmarks.gpu.rig import Lacking, Rig, open_card
from dsd_core.cli.command import cancelled_by_sigterm
from dsd_core.errors import DsdError


@dataclass(frozen=True, slots=True)
class Step:
    title: str
    perform: Callable[[Rig], Coroutine[Any, Any, None] | None]
    deadline_seconds: float
    """The deadline is about three times what the step should take."""


STEPS = {
    "machine": Step("The machine", inventory.machine, 60),
    "pytorch_models": Step("PyTorch: the models", inventory.pytorch_models, 180),
    "pytorch_agreement": Step("PyTorch: agreement with the CPU", passes.pytorch_agreement, 120),
    "pytorch_passes": Step("PyTorch: the time of a pass", passes.pytorch_passes, 120),
    "pytorch_speed": Step("PyTorch: one node and its gateway", pytorch_races.pytorch_speed, 240),
    "pytorch_homes": Step("PyTorch: two emulated homes", pytorch_races.pytorch_homes, 240),
    "pytorch_faults": Step("PyTorch: memory and faults", faults.pytorch_faults, 240),
    "llama_models": Step("llama.cpp: the model", inventory.llama_models, 180),
    "llama_agreement": Step("llama.cpp: agreement with the CPU", passes.llama_agreement, 120),
    "llama_two_pcs": Step("llama.cpp: the README's two PCs on an emulated LAN", two_pcs.two_pcs, 420),
    "llama_faults": Step("llama.cpp: memory and faults", faults.llama_faults, 240),
    "llama_spill": Step("llama.cpp: a card that was partly filled before", faults.llama_spill, 180),
}


def perform(step: Step, rig: Rig) -> None:
    """Perform a step, and turn what it raises into a check."""
    try:
        if waiting := step.perform(rig):
            asyncio.run(cancelled_by_sigterm(waiting))
    except* Lacking as lacks:
        rig.report(Check("This step", str(lacks.exceptions[0]), Verdict.SKIPPED))
    except* Exception as errors:  # A first run on a card may raise anything, and the report must say what.
        traceback.print_exc()
        error = errors.exceptions[0]
        cause = str(error) if isinstance(error, DsdError) else repr(error)
        rig.report(Check("The step finishes", f"{cause} (the logs are in {rig.logs})", Verdict.FAILED))


def _main(name: str, models: str, logs: str, rpc_programs: str | None, is_tiny: bool) -> None:
    checks, sys.stdout = sys.stdout, sys.stderr  # Libraries print too.

    def report(check: Check) -> None:
        print(json.dumps(asdict(check)), file=checks, flush=True)

    programs = Path(rpc_programs) if rpc_programs else None
    perform(STEPS[name], Rig(*open_card(is_tiny=is_tiny), Path(models), Path(logs), programs, report))


if __name__ == "__main__":
    _main(**json.loads(sys.argv[1]))
