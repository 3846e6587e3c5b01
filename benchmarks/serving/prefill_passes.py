"""Simulate what trial passes and large passes beside decoding gain, with the stage's own sizing on devices of given costs.

    python -m benchmarks prefill_passes [--tokens N]

trials   TTFT of a stage's first prompt without trial passes, relative to that with them
beside   the same for a prompt beside a decoding session, with small and with large passes, and what that session gets meanwhile
"""

import argparse
import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from benchmarks.option_types import positive
from dsd_node.stage import chunk_sizes
from dsd_node.stage.calibration import PREFILL_PROBES
from dsd_node.stage.chunk_sizes import PassDemands, prefill_budget, turn_seconds
from dsd_node.stage.prefill_costs import MIN_UPLOAD_ROWS, PrefillCosts

MAX_ROWS = 4096


@dataclass(frozen=True, slots=True)
class Device:
    seconds: Callable[[int], float]
    """The duration of a pass, by its rows."""
    is_gpu: bool = True


def _host_experts(upload_seconds: float) -> Device:
    return Device(lambda rows: upload_seconds + 0.00035 * rows if rows >= MIN_UPLOAD_ROWS else 0.02 + 0.011 * rows)


DEVICES = {
    "dense, GPU": Device(lambda rows: 0.052 + 0.0024 * rows),
    "experts, GPU": Device(lambda rows: 0.002 + 0.025 * (1 - (15 / 16) ** rows) + 0.00015 * rows),
    "experts in RAM, upload of 1 s": _host_experts(1.03),
    "experts in RAM, upload of 4 s": _host_experts(4.0),
    "experts, CPU": Device(lambda rows: 0.057 * rows + min(0.8, 0.02 * rows), is_gpu=False),
}


def calibrated(device: Device) -> PrefillCosts:
    """Return the costs that a node knows when it starts to serve."""
    costs = PrefillCosts()
    for rows in (1, 2, 4, 8):
        costs.add(rows, device.seconds(rows), has_logits=True)
    for rows in PREFILL_PROBES if device.is_gpu else ():
        costs.add(rows, device.seconds(rows))
    return costs


def prefill_alone(device: Device, costs: PrefillCosts, tokens: int) -> float:
    """Return the TTFT of a lone prompt in seconds."""
    seconds, left = 0.0, tokens
    while left:
        rows = min(left, prefill_budget(costs, PassDemands(MAX_ROWS, prompt_rows=tokens)))
        costs.add(rows, device.seconds(rows))
        seconds, left = seconds + device.seconds(rows), left - rows
    return seconds


def prefill_beside_decoding(device: Device, tokens: int) -> tuple[float, float, float]:
    """Return the TTFT of a stage's second prompt, and the other session's tokens per second and longest stall in seconds.

    A prefill pass carries one of its tokens, and is followed by a decode pass or by its turn.
    """
    costs, demands = calibrated(device), PassDemands(MAX_ROWS, device.seconds(1), prompt_rows=tokens)
    prefill_alone(device, costs, tokens)
    seconds, decoded, stall, left = 0.0, 0.0, 0.0, tokens
    while left:
        rows = min(left, prefill_budget(costs, demands))
        pass_seconds = device.seconds(rows + 1)
        costs.add(rows + 1, pass_seconds)
        turn = turn_seconds(pass_seconds, demands.route) if chunk_sizes.turn_rows(costs, demands) else device.seconds(1)
        left -= rows
        seconds += pass_seconds + (turn if left else 0.0)
        decoded += 1 + (turn / device.seconds(1) if left else 0.0)
        stall = max(stall, pass_seconds)
    return seconds, decoded / seconds, stall


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=positive, default=16000, metavar="N", help="of the prompt (%(default)s)")
    tokens = parser.parse_args(arguments).tokens
    columns = ["trials: TTFT, s", "gain", "beside: TTFT, s", "gain", "other's tokens/s", "its longest stall, s"]
    table = Table("device", *columns, title=f"A prompt of {tokens:,} tokens on simulated devices, without / with")
    for name, device in DEVICES.items():
        tried, in_turns = prefill_alone(device, calibrated(device), tokens), prefill_beside_decoding(device, tokens)
        with patch.multiple(chunk_sizes, MAX_FIRST_TRIAL_SHARE=0.0, MAX_TRIAL_SHARE=0.0):
            untried = prefill_alone(device, calibrated(device), tokens)
        with patch.object(chunk_sizes, "_large_pass", lambda *_: 0):
            interleaved = prefill_beside_decoding(device, tokens)
        ttft, speed, stall = (f"{one:.1f} / {other:.1f}" for one, other in zip(interleaved, in_turns, strict=True))
        trial_cells = f"{untried:.1f} / {tried:.1f}", f"{untried / tried:.2f}"
        table.add_row(name, *trial_cells, ttft, f"{interleaved[0] / in_turns[0]:.2f}", speed, stall)
    Console(width=128).print(table)


if __name__ == "__main__":
    asyncio.run(main())
