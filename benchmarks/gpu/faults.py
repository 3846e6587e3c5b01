"""One node under stress: its memory against its plan, a killed worker, and a card that another program fills."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import psutil

from benchmarks.devices.machines import Program
from benchmarks.gpu import programs
from benchmarks.gpu.answers import Answers
from benchmarks.gpu.card import filled
from benchmarks.gpu.report import Check, Verdict
from benchmarks.gpu.rig import Rig
from benchmarks.gpu.sizes import CONTEXT_BYTES, GIB
from benchmarks.two_machines.requests import Server, Timing, fetch
from benchmarks.two_machines.servers import SWARM_PATH
from dsd_core.errors import DsdError
from dsd_core.sizes import format_bytes
from dsd_engine.llama_cpp.ipc.process import WORKER_MODULE
from testbed.machines.homes import free_port

CACHE_BYTES = 3 * GIB
"""The memory that the node gets beyond its weights. A long prompt fills most of it."""
UNPLANNED_BYTES = GIB + CONTEXT_BYTES
"""A node leaves 1 GiB of a card out of its plan, after the driver has taken its own."""
CONTEXT_SHARE = 0.9
"""The share of the context that the long prompt fills."""
SHORTER = 8
"""A prompt on a full card has this fraction of the long one's tokens, since weights in host memory slow the prefill."""
LAST_FREE_BYTES, FULL_SECONDS = 50 << 20, 15.0
"""The other program leaves so much, for at most so long."""
SMALL_CARD_SHARE = 0.7
"""A share of the weights. A node that finds only so much free, and its margin, has to spill to host memory."""
KILLED_ANSWER_FACTOR = 4
"""The answer is this much longer than others, so that it is still under way when the worker has died."""
POLL_SECONDS = 0.05


@dataclass(slots=True)
class Swarm:
    """One node and a gateway on loopback."""

    rig: Rig
    stack: AsyncExitStack
    answers: Answers
    server: Server
    new_node: Callable[[], AbstractAsyncContextManager[Program]]
    node: Program = field(init=False)

    @classmethod
    async def start(cls, rig: Rig, stack: AsyncExitStack, model: Path, *options: str) -> "Swarm":
        machine, port, server = rig.machine(), free_port(), Server("", free_port())
        swarm = cls(rig, stack, Answers(rig, model), server, partial(programs.node, machine, model, port, *options))
        await swarm.start_node()
        gateway = await stack.enter_async_context(programs.gateway(machine, model, port, server, "--drafter=recall"))
        await programs.until_serving(server, [swarm.node, gateway])
        return swarm

    async def start_node(self) -> None:
        self.node = await self.stack.enter_async_context(self.new_node())

    async def ask(self, prompt_tokens: int = 0) -> Timing:
        return await self.answers.ask(self.server, len(self.answers.all), self.rig.sizes.work.home_answer_tokens, prompt_tokens)

    async def plan(self) -> tuple[str, int]:
        """Return the node's layout, and the tokens of a prompt that fills much of its context."""
        swarm = await asyncio.to_thread(fetch, self.server, SWARM_PATH)
        [peer], context = swarm["peers"], swarm["context_length"]
        long_tokens = min(self.rig.sizes.work.long_prompt_tokens, int(CONTEXT_SHARE * context))
        return f"{peer['layout']}, with a context of {context:,} tokens", long_tokens


async def pytorch_faults(rig: Rig) -> None:
    await _faults(rig, rig.checkpoint(rig.sizes.target), rig.sizes.target.nbytes, _restart_node)


async def llama_faults(rig: Rig) -> None:
    await _faults(rig, rig.gguf(), rig.sizes.hybrid_bytes, _kill_workers)


async def llama_spill(rig: Rig) -> None:
    model, free_bytes = rig.gguf(), int(SMALL_CARD_SHARE * rig.sizes.hybrid_bytes) + UNPLANNED_BYTES
    async with AsyncExitStack() as stack:
        stack.enter_context(filled(rig.card, free_bytes))
        swarm = await Swarm.start(rig, stack, model)  # It chooses its devices and its memory.
        layout, long_tokens = await swarm.plan()
        subject = f"A node that finds {format_bytes(free_bytes)} free still uses the card"
        rig.report(Check.that(subject, layout, holds=f"on {rig.card.device}" in layout))
        timing = await swarm.ask(long_tokens // SHORTER)
        rig.report(Check("It answers", _figures(timing), Verdict.PASSED))
    await swarm.answers.judge()


async def _faults(rig: Rig, model: Path, weight_bytes: int, kill: Callable[[Swarm], Awaitable[None]]) -> None:
    planned_bytes, used_before = weight_bytes + CACHE_BYTES, rig.card.used_bytes()
    async with AsyncExitStack() as stack:
        swarm = await Swarm.start(rig, stack, model, f"--device={rig.card.device}", programs.memory_option(planned_bytes))
        await swarm.ask()
        await _full_card(swarm)  # It comes first, while the node has not yet allocated all that it may.
        await _memory(swarm, planned_bytes, used_before)
        await _killed_worker(swarm, kill)
    await swarm.answers.judge()


async def _full_card(swarm: Swarm) -> None:
    _, long_tokens = await swarm.plan()
    async with asyncio.TaskGroup() as tasks:
        with filled(swarm.rig.card, LAST_FREE_BYTES):
            outcome = tasks.create_task(_answer_or_refusal(swarm, long_tokens // SHORTER))
            _, waiting = await asyncio.wait([outcome], timeout=FULL_SECONDS)
    result = f"it waits until the memory is free after {FULL_SECONDS:.0f} s, and then " if waiting else ""
    subject = f"The node survives a request while another program leaves {format_bytes(LAST_FREE_BYTES)} free"
    swarm.rig.report(Check.that(subject, result + outcome.result(), holds=swarm.node.process.returncode is None))
    await programs.until_serving(swarm.server, [swarm.node])
    swarm.rig.report(Check("After that program has ended, the node answers", _figures(await swarm.ask()), Verdict.PASSED))


async def _answer_or_refusal(swarm: Swarm, prompt_tokens: int) -> str:
    try:
        return f"it is answered: {_figures(await swarm.ask(prompt_tokens))}"
    except DsdError as refusal:
        return f"it is refused: {refusal}"


async def _memory(swarm: Swarm, planned_bytes: int, used_before: int) -> None:
    layout, long_tokens = await swarm.plan()
    async with asyncio.TaskGroup() as tasks:
        answering, peak = tasks.create_task(swarm.ask(long_tokens)), 0
        while not answering.done():
            await asyncio.wait([answering], timeout=POLL_SECONDS)
            peak = max(peak, await asyncio.to_thread(swarm.rig.card.used_bytes) - used_before)
    swarm.rig.report(Check("A long prompt", f"{_figures(answering.result())}; the plan is {layout}"))
    result = f"{format_bytes(peak)} at the peak; the plan has {format_bytes(planned_bytes)}"
    subject = f"Memory stays within the plan, and {format_bytes(UNPLANNED_BYTES)} for the driver and the margin"
    swarm.rig.report(Check.that(subject, result, holds=peak <= planned_bytes + UNPLANNED_BYTES))


async def _killed_worker(swarm: Swarm, kill: Callable[[Swarm], Awaitable[None]]) -> None:
    loop, has_begun = asyncio.get_running_loop(), asyncio.Event()
    tokens = KILLED_ANSWER_FACTOR * swarm.rig.sizes.work.answer_tokens

    def on_first_token() -> None:
        loop.call_soon_threadsafe(has_begun.set)

    async with asyncio.TaskGroup() as tasks:
        seed = len(swarm.answers.all)
        answering = tasks.create_task(swarm.answers.ask(swarm.server, seed, tokens, on_first_token=on_first_token))
        await has_begun.wait()
        await kill(swarm)
    timing = answering.result()
    result = f"{timing.tokens} tokens in {timing.seconds:.1f} s; failovers: {timing.stats['reroutes']}"
    is_continued = timing.tokens == tokens and timing.stats["reroutes"] > 0
    swarm.rig.report(Check.that("An answer continues after the process that computes is killed", result, holds=is_continued))


async def _restart_node(swarm: Swarm) -> None:
    """PyTorch computes in the node's own process. A service manager would start that again."""
    swarm.node.process.kill()
    await swarm.node.process.wait()
    await swarm.start_node()


async def _kill_workers(swarm: Swarm) -> None:
    for child in psutil.Process(swarm.node.process.pid).children():
        if WORKER_MODULE in child.cmdline():
            child.kill()


def _figures(timing: Timing) -> str:
    return f"TTFT {timing.ttft:.2f} s for {timing.prompt_tokens:,} tokens, TPOT {1000 * timing.tpot:.1f} ms"
