"""The races of the PyTorch backend: against the card's bandwidth, against transformers, and between two homes."""

import asyncio
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import fmean, median

import torch

from benchmarks.gpu import programs
from benchmarks.gpu.answers import TEMPERATURE, Answers
from benchmarks.gpu.race import Ratio, acceptance, tpot_ms
from benchmarks.gpu.report import Check
from benchmarks.gpu.rig import Rig
from benchmarks.gpu.sizes import DESKTOP_BYTES, GIB, SPARE_BYTES, homes_bytes
from benchmarks.two_machines.requests import SAMPLING, Server, Timing
from benchmarks.two_machines.servers import GATEWAY_PORT, NODE_PORT
from dsd_client.cli.emulation.local_swarm import spans
from dsd_engine.loader.find import find_model
from testbed.emulation.internet import HOME_UPLINK
from testbed.machines.homes import free_port

BANDWIDTH_GOAL, GENERATE_GOAL, HOMES_GOAL = 0.7, 2.0, 3.0
USERS = 1, 8
CONTEXT = "--context-length=2048"
MAX_SPARE_BYTES = 4 * GIB
"""A stage gets no more than this beyond its weights, however large the card is."""
GENERATE_TURNS = 2
"""transformers takes the same time in every turn."""


async def pytorch_speed(rig: Rig) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(max(USERS)))
    model, target = rig.checkpoint(rig.sizes.target), rig.sizes.target
    bandwidth = rig.card.bandwidth()
    rig.card.release()
    answers, machine, port, server = Answers(rig, model), rig.machine(), free_port(), Server("", free_port())
    options = f"--device={rig.card.device}", programs.memory_option(target.nbytes + MAX_SPARE_BYTES), f"--sessions={max(USERS)}"
    async with (
        programs.node(machine, model, port, CONTEXT, *options) as node,
        programs.gateway(machine, model, port, server, *programs.PLAIN) as gateway,
    ):
        await programs.until_serving(server, [node, gateway])
        turns = {users: await _turns(rig, answers, server, users) for users in USERS}
    tpot = median(timing.tpot for _, [timing] in turns[1])
    share = (target.nbytes - target.table_bytes) / tpot / bandwidth  # A token reads one row of the embedding.
    result = f"{share:.0%} of {bandwidth / 1e9:,.0f} GB/s, at a TPOT of {1000 * tpot:.2f} ms; the goal is {BANDWIDTH_GOAL:.0%}"
    rig.report(Check.goal("One user without drafts: share of the memory bandwidth", result, is_met=share >= BANDWIDTH_GOAL))
    generate_seconds = await asyncio.to_thread(_generate_seconds, rig, model)
    for users in USERS:
        tokens = users * rig.sizes.work.answer_tokens
        own, other = tokens / median(seconds for seconds, _ in turns[users]), tokens / generate_seconds[users]
        subject = f"{users} at once without drafts: speed over transformers' `generate`, with the prefill"
        result = f"{own / other:.2f} times: {own:,.0f} against {other:,.0f} tokens/s; the goal is {GENERATE_GOAL:g}"
        rig.report(Check.goal(subject, result, is_met=own / other >= GENERATE_GOAL))
    rig.card.release()
    await answers.judge()


async def _turns(rig: Rig, answers: Answers, server: Server, users: int) -> list[tuple[float, list[Timing]]]:
    """Let users ask at once. Return each turn's seconds and answers, but for the first turn, which warms up."""
    turns = []
    for _ in range(1 + rig.sizes.work.turns):
        seeds = range(len(answers.all), len(answers.all) + users)
        started = time.perf_counter()
        async with asyncio.TaskGroup() as tasks:
            asking = [tasks.create_task(answers.ask(server, seed, rig.sizes.work.answer_tokens)) for seed in seeds]
        turns.append((time.perf_counter() - started, [each.result() for each in asking]))
    return turns[1:]


def _generate_seconds(rig: Rig, path: Path) -> dict[int, float]:
    """Return the best time of transformers' `generate` for each number of users, in DSD's dtype and with its default cache."""
    from transformers import AutoModelForCausalLM  # It takes seconds to import, and only this step needs it.

    work, device = rig.sizes.work, rig.card.device
    dtype = find_model(str(path)).runtime(device).dtype
    model = AutoModelForCausalLM.from_pretrained(path, dtype=getattr(torch, dtype.value)).to(device)
    sampling = {"do_sample": True, "temperature": TEMPERATURE, "top_k": SAMPLING["top_k"], "top_p": SAMPLING["top_p"]}

    def seconds(users: int, tokens: int) -> float:
        prompts = torch.randint(model.config.vocab_size, (users, work.prompt_tokens), device=device)
        mask = torch.ones_like(prompts)
        started = time.perf_counter()
        model.generate(prompts, attention_mask=mask, max_new_tokens=tokens, pad_token_id=0, **sampling).cpu()
        return time.perf_counter() - started

    return {users: min(seconds(users, work.answer_tokens) for _ in range(GENERATE_TURNS)) for users in USERS}


async def pytorch_homes(rig: Rig) -> None:
    sizes, work = rig.sizes, rig.sizes.work
    async with AsyncExitStack() as stack:
        internet, pair = stack.enter_context(rig.two_machines(is_lan=False))
        internet.set_uplinks(HOME_UPLINK)
        model, drafter = rig.checkpoint(sizes.target), rig.checkpoint(sizes.drafter)
        plain, drafting = Server(pair[0].namespace, GATEWAY_PORT), Server(pair[0].namespace, GATEWAY_PORT + 1)
        first, second = (f"--layers={span}" for span in spans(sizes.target.shape.layers, 2))
        options = CONTEXT, f"--device={rig.card.device}", programs.memory_option(_stage_bytes(rig))
        starts = [
            programs.node(pair[0], model, NODE_PORT, first, *options),
            programs.node(pair[1], model, NODE_PORT, second, f"--join={pair[0].ip}:{NODE_PORT}", *options),
            programs.gateway(pair[0], model, NODE_PORT, plain, *programs.PLAIN),
            programs.gateway(pair[0], model, NODE_PORT, drafting, f"--drafter={drafter}"),
        ]
        running = [await stack.enter_async_context(start) for start in starts]
        await programs.until_serving(plain, running)
        await programs.until_serving(drafting, running, has_drafter=True)
        answers, slow, fast = Answers(rig, model), list[Timing](), list[Timing]()
        for turn in range(1 + work.turns):
            slow.append(await answers.ask(plain, 2 * turn, work.home_answer_tokens))
            fast.append(await answers.ask(drafting, 2 * turn + 1, work.answer_tokens))
    _report_homes(rig, slow[1:], fast[1:])  # In the first turn, DSD learns what the link and the passes cost.
    await answers.judge()


def _stage_bytes(rig: Rig) -> int:
    """Return the memory of each home's stage. It gets a third of what the card has beyond the least."""
    sizes = rig.sizes
    left = rig.card.total_bytes - DESKTOP_BYTES - homes_bytes(sizes.target, sizes.drafter)
    return sizes.target.nbytes // 2 + min(SPARE_BYTES + left // 3, MAX_SPARE_BYTES)


def _report_homes(rig: Rig, plain: Sequence[Timing], drafting: Sequence[Timing]) -> None:
    ratio = Ratio.of([each.tpot for each in plain], [each.tpot for each in drafting])
    result = f"{ratio}: a TPOT of {tpot_ms(drafting):.1f} against {tpot_ms(plain):.1f} ms; the goal is {HOMES_GOAL:g}"
    rig.report(Check.goal("Speed with the drafter, over plain decoding", result, is_met=ratio.mean >= HOMES_GOAL))
    ttft = fmean(each.ttft for each in drafting)
    last = drafting[-1].stats
    details = acceptance(drafting), f"TTFT {ttft:.2f} s", f"hidden states in {last['activations'][0]}", last["drafter_note"]
    rig.report(Check("With the drafter", "; ".join(filter(None, details))))
