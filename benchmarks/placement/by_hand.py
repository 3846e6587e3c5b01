"""Compare the memory plans of two gaming PCs with the best that an expert could set by hand.

    python -m benchmarks by_hand [--models NAME ...] [--homes 16+12 12+mac 24 ...]

A cell gives each machine's layers, those with experts in RAM (E) or on the CPU (C), the context, and H for a draft head or D
for a draft model. Then come the milliseconds per token of DSD and by hand, the context by hand, and the ratio of the times.

By hand tries every cut, with the head and without a draft model. It has 65,536 tokens where they cost at most a fifth more time
than 32,768, both with passes of 512 rows. It then takes passes of 2,048 rows where experts are in RAM.

Nothing runs: the times are the planner's, for model files of true size. They leave out drafts and the hosts' work, so compare
only ratios. Cards read 220, 330, 400 and 700 GB/s by size, the Mac 90 and CPUs 40, and a hop takes 2 ms. A PC has 27 GiB of
free RAM, and its desktop takes 1 GiB of the card.
"""

import argparse
import math
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from dsd_core.planning.memory.objective import AGENT_CONTEXT
from dsd_core.planning.partition.forecast import Forecast
from testbed.placement.gaming_homes import HOMES, MODELS, ByHand, HollowTarget, token_seconds


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=list(MODELS), default=list(MODELS))
    parser.add_argument("--homes", nargs="+", default=HOMES, help="cards of 8, 12, 16 or 24 GB, or mac")
    given = parser.parse_args(arguments)
    cells = []
    with TemporaryDirectory() as folder:
        targets = [HollowTarget(name, Path(folder)) for name in given.models]
        print(f"| cards | {' | '.join(given.models)} |\n{'|---' * (1 + len(targets))}|")
        for home in given.homes:
            row = [(target.forecast(home), target.by_hand(home)) for target in targets]
            print(f"| {home} | {' | '.join(_describe(*cell) for cell in row)} |", flush=True)
            cells += [(found, by_hand) for found, by_hand in row if found and math.isfinite(by_hand.seconds)]

    worst = max((token_seconds(found) / by_hand.seconds for found, by_hand in cells), default=math.nan)
    due = [found for found, by_hand in cells if by_hand.context == AGENT_CONTEXT]
    print(f"\nDSD over by hand, at most: {worst:.2f}")
    print(f"cells with the head: {sum(found.has_head for found, _ in cells)} of the {len(cells)} that fit by hand")
    reached = sum(found.context >= AGENT_CONTEXT for found in due)
    print(f"cells with {AGENT_CONTEXT:,} tokens: {reached} of the {len(due)} in which they cost at most a fifth")


def _describe(found: Forecast | None, by_hand: ByHand) -> str:
    if found is None:
        return "no"
    layouts = [stage.plan.layout for stage in found.stages]
    experts = sum(max(0, layout.host_layers - layout.cpu_layers) for layout in layouts)
    on_cpu = sum(layout.cpu_layers for layout in layouts)
    words = ["+".join(str(len(layout.span)) for layout in layouts), f"E{experts}" if experts else ""]
    words.append(f"C{on_cpu}" if on_cpu else "")
    words += [f"{found.context // 1000}k", ("H" if found.has_head else "") + ("D" if found.has_drafter else "")]
    plan, seconds = " ".join(filter(None, words)), token_seconds(found)
    if math.isinf(by_hand.seconds):
        return f"{plan}; {1000 * seconds:.1f}/no"
    times = f"{1000 * seconds:.1f}/{1000 * by_hand.seconds:.1f} at {by_hand.context // 1000}k"
    return f"{plan}; {times} = {seconds / by_hand.seconds:.2f}"
