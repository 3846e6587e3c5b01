"""The advice of `dsd launch` and `dsd up --context-length` on the running swarm's context. Each remedy is planned first.

`python -m dsd_launcher.context_advice DIR` prints the swarm's faster setting as an event for `speed_advice.py`, if it has one.
"""

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import click

from dsd_client.swarm.peers.model_choice import find_target
from dsd_client.swarm.peers.peer_view import survey
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.cli import command
from dsd_core.errors import DsdError
from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_launcher.home import Home
from dsd_launcher.speed_advice import LABEL
from dsd_launcher.swarm_machines import open_swarm, running_machines, seeds_of
from dsd_node.forecast.context_advice import SET_BY_VOLUNTEERS, ContextAdvisor, unplanned_advice

SETTLE_SECONDS = 30.0
"""How long a report waits for a pipeline. It takes longer only if other machines have to load more layers."""
POLL_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class _RunningSwarm:
    advisor: ContextAdvisor
    records: Sequence[PeerRecord]
    context_length: int


def advise_context(home: Home | None, tokens: int) -> str:
    """Say how the swarm of `dsd up` gets a context of `tokens`, and what that costs. Without a `home`, nothing is planned."""
    if home and (swarm := command.run(_running_swarm(home, SETTLE_SECONDS))):
        with suppress(DsdError):
            return swarm.advisor.remedy(tokens)
    is_public = home is not None and seeds_of(home, is_default_home=False).anchor is None
    return SET_BY_VOLUNTEERS if is_public else unplanned_advice(tokens)


def report_context(home: Home, wanted: int | None) -> list[str]:
    """Return lines on what has come of this machine's new --context-length: the layers' places, the context and the speed."""
    if (swarm := command.run(_running_swarm(home, SETTLE_SECONDS))) is None:
        return ["context: the swarm has no pipeline yet; `dsd status` shows its context once it has"]
    shape = swarm.advisor.source.shape
    stages = (each.machine for each in swarm.records if is_same_model(each.holding, shape) and not each.placement.is_spare)
    lines = sorted(f"memory of {each.name or 'a machine'}: {each.layout}" for each in stages if each.layout)
    wanted, context = min(wanted or 0, shape.max_positions), f"context: {swarm.context_length:,} tokens"
    faster = ""
    with suppress(DsdError):
        if swarm.context_length < wanted:
            context += f", not yet {wanted:,}"
            context += f"; {swarm.advisor.remedy(wanted)}"
        elif rate := swarm.advisor.speed():
            context += f", at an estimated {rate} tokens/s"
            faster = swarm.advisor.faster_setting()
    return [*lines, context, *([f"{LABEL}: {faster}"] if faster else [])]


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
def print_faster_setting(directory: Path) -> None:
    swarm = command.run(_running_swarm(Home(directory), SETTLE_SECONDS))
    if swarm and (advice := swarm.advisor.faster_setting()):
        print(json.dumps({"event": LABEL, "message": advice}), flush=True)


async def _running_swarm(home: Home, seconds: float) -> _RunningSwarm | None:
    """Wait up to `seconds` until the swarm has a pipeline, and ask its stages for their context."""
    seeds = seeds_of(home, is_default_home=False)
    swarm, is_public = open_swarm(seeds), seeds.anchor is None
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while (found := await _with_pipeline(home, swarm, is_public=is_public)) is None:  # noqa: ASYNC110 - no events
                    await asyncio.sleep(POLL_SECONDS)
                return found
        return None
    finally:
        await swarm.close()


async def _with_pipeline(home: Home, swarm: Swarm, *, is_public: bool) -> _RunningSwarm | None:
    with suppress(DsdError):
        source = await find_target(None, swarm)
        if context_length := (await survey(swarm, source.shape)).context_length:
            records = swarm.roster.listed.alive
            advisor = ContextAdvisor(source, running_machines(home, records), is_public)
            return _RunningSwarm(advisor, records, context_length)
    return None


if __name__ == "__main__":
    command.main(print_faster_setting, "dsd")
