"""Check DSI's promise that streaming is never slower than blocking speculation, on stages that secretly share a host.

    python -m benchmarks shared_host

Everything is simulated. Three stages with a GPU's cost curve say that they are separate, but split one processor with the
drafter. Receiving a frame takes processor time too, which they do not report. The same stages on hosts of their own are the
control. A cold client writes --tokens tokens, in one answer or in several, and four of five drafts are right. The figures are
streaming's time per token over blocking's, with 95 % intervals over the seeds.
"""

import argparse
import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import product
from statistics import fmean

from rich.console import Console
from rich.table import Table

from benchmarks.option_types import list_of, not_negative, positive
from benchmarks.real_models.intervals import ratio_of_few_means
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.policy import Lookahead
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from testbed.emulation.cpu_world import GPU_LIKE, ROUGH, CpuWorld, Machines
from testbed.emulation.virtual_time import acceptance

ACCEPTANCE = 0.8
SHARED = Machines(GPU_LIKE, draft=2, shared=True, hop=5)
HOSTS = {
    "shared": SHARED,
    "shared, noisy": replace(SHARED, weather=ROUGH),
    "separate": replace(SHARED, shared=False),
    "separate, noisy": replace(SHARED, shared=False, weather=ROUGH),
}

NewPolicy = Callable[[WarmState], Lookahead]


def streaming(state: WarmState) -> Lookahead:
    return Streaming(state=state)


def blocking(state: WarmState) -> Lookahead:
    return BlockingPolicy(None, state.estimates)


def tpot_ms(new_policy: NewPolicy, machines: Machines, delay_ms: float, answers: Sequence[int], seed: int) -> float:
    """Return a cold client's mean TPOT over answers of these lengths."""
    state, tpots = WarmState(), []
    for number, tokens in enumerate(answers):
        text = acceptance(ACCEPTANCE, seed=100 * seed + number)
        world = CpuWorld(new_policy(state), text, delay_ms, machines, seed, stages_share_cores=False, drafter_stage=None)
        tpots.append(world.answer(tokens).tpot())
    return fmean(tpots)


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--delays", type=list_of(not_negative), default="1,25", metavar="MS,...", help="one way (%(default)s)")
    add("--tokens", type=positive, default=256, metavar="N", help="of all answers together (%(default)s)")
    add("--answers", type=list_of(positive), default="1,4", metavar="N,...", help="(%(default)s)")
    add("--seeds", type=positive, default=16, metavar="N", help="(%(default)s)")
    given = parser.parse_args(arguments)
    table = Table("hosts", "delay, ms", "answers", "streaming / blocking", "worst seed")
    for name, delay, count in product(HOSTS, given.delays, given.answers):
        answers = [max(2, given.tokens // count)] * count
        streamed, blocked = (
            [tpot_ms(new_policy, HOSTS[name], delay, answers, seed) for seed in range(given.seeds)]
            for new_policy in (streaming, blocking)
        )
        ratio = "{:.3f} ({:.3f} to {:.3f})".format(*ratio_of_few_means(streamed, blocked))
        worst = max(one / other for one, other in zip(streamed, blocked, strict=True))
        table.add_row(name, f"{delay:g}", str(count), ratio, f"{worst:.2f}")
        await asyncio.sleep(0)  # Lets a signal end the run.
    Console().print(table)


if __name__ == "__main__":
    asyncio.run(main())
