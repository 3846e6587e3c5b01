"""What `dsd launch` and `dsd up --context-length` say of the running swarm's context. Each remedy is planned first."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from dsd_client.peers.model_choice import find_target
from dsd_client.peers.peer_view import survey
from dsd_client.peers.swarm import Swarm
from dsd_core.cli import command
from dsd_core.errors import DsdError
from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_core.model.interface import Model
from dsd_core.reporting.memory_advice import price_of_context
from dsd_core.sizes import format_bytes
from dsd_launcher.home import Home
from dsd_launcher.swarm_machines import SWARM_SECONDS, open_swarm, running_machines, seeds_of
from dsd_node.forecast.longer_context import Change, Remedy, cheapest_remedy
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.swarm_plan import SwarmPlan, plan_swarm
from dsd_node.forecast.wording import format_rate

SETTLE_SECONDS = 30.0
"""How long a report waits for a pipeline. It takes longer only if other machines have to load more layers."""
POLL_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class _RunningSwarm:
    source: Model
    records: Sequence[PeerRecord]
    context_length: int


def advise_context(home: Home, tokens: int) -> str:
    """Say how the swarm of `dsd up` gets a context of `tokens`, and what that costs."""
    if swarm := command.run(_running_swarm(home, 2 * SWARM_SECONDS)):
        with suppress(DsdError):
            return describe_remedy(swarm.source, running_machines(home, swarm.records), tokens)
    return unplanned_advice(tokens)


def unplanned_advice(tokens: int) -> str:
    return f"run `dsd up --context-length {tokens}` on each machine, {price_of_context(tokens)}"


def report_context(home: Home, wanted: int) -> list[str]:
    """Return lines on what has come of this machine's new --context-length: the layers' places, the context and the speed."""
    if (swarm := command.run(_running_swarm(home, SETTLE_SECONDS))) is None:
        return ["context: the swarm has no pipeline yet; `dsd status` shows its context once it has"]
    shape, machines = swarm.source.shape, running_machines(home, swarm.records)
    stages = (each.machine for each in swarm.records if is_same_model(each.holding, shape) and not each.placement.is_spare)
    lines = sorted(f"memory of {each.name or 'a machine'}: {each.layout}" for each in stages if each.layout)
    wanted, context = min(wanted, shape.max_positions), f"context: {swarm.context_length:,} tokens"
    with suppress(DsdError):
        if swarm.context_length < wanted:
            context += f", not yet {wanted:,}"
            context += f"; {describe_remedy(swarm.source, machines, wanted)}"
        elif rate := plan_swarm(swarm.source, machines, is_patient=False).tokens_per_second:
            context += f", at an estimated {format_rate(rate)} tokens/s"
    return [*lines, context]


def describe_remedy(source: Model, machines: Sequence[SwarmMachine], tokens: int) -> str:
    """Plan the cheapest way to a context of `tokens`, and name its commands, machines and price. Raises DsdError."""
    present = plan_swarm(source, machines, is_patient=False)
    if not present.stages:
        return unplanned_advice(tokens)
    if (remedy := cheapest_remedy(source, machines, tokens)) is None:
        return "these machines have no memory for that; add one, or choose a smaller model with `dsd models`"
    if not (steps := _steps(remedy.change, tokens)):
        return "their settings allow it, so the machines may still be moving layers, or lack memory; see `dsd status`"
    return f"{', and '.join(steps)}: {_outcome(remedy, present)}"


def _steps(change: Change, tokens: int) -> list[str]:
    steps = {
        'restart with kv-cache-type = "q8_0" under [node] in config.toml': change.quantised_kv,
        "lift the limit with `dsd up --memory=`": change.all_memory,
        f"run `dsd up --context-length {tokens}`": change.context_length,
    }
    return [f"{step} on {' and '.join(names)}" for step, names in steps.items() if names]


def _outcome(remedy: Remedy, present: SwarmPlan) -> str:
    plan, before, after = remedy.plan, format_rate(present.tokens_per_second or 0.0), format_rate(remedy.tokens_per_second)
    speed = f"the same {after} tokens/s" if before == after else f"{after} tokens/s instead of {before}"
    means = ["a q8_0 KV cache"] * any(stage.kv_cache_type == "q8_0" for stage in plan.stages)
    if (spilled := plan.spilled_bytes - present.spilled_bytes) > 0:
        means.append(f"{format_bytes(spilled)} more of the weights in RAM")
    return f"the plan then has {plan.context_length:,} tokens at {speed}" + f", with {' and '.join(means)}" * bool(means)


async def _running_swarm(home: Home, seconds: float) -> _RunningSwarm | None:
    """Wait up to `seconds` until the swarm has a pipeline, and ask its stages for their context."""
    swarm = open_swarm(seeds_of(home, is_default_home=False))
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while (found := await _with_pipeline(swarm)) is None:  # noqa: ASYNC110 - a swarm sends no events
                    await asyncio.sleep(POLL_SECONDS)
                return found
        return None
    finally:
        await swarm.close()


async def _with_pipeline(swarm: Swarm) -> _RunningSwarm | None:
    with suppress(DsdError):
        source = await find_target(None, swarm)
        if context_length := (await survey(swarm, source.shape)).context_length:
            return _RunningSwarm(source, swarm.roster.listed.alive, context_length)
    return None
