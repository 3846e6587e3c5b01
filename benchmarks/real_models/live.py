"""Measure requests on computing nodes behind emulated links, all on this machine."""

import argparse
import gc
import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace
from itertools import product
from pathlib import Path

from benchmarks.baselines.home import home
from benchmarks.baselines.llama_rpc import LlamaRpc, RpcDrafts
from benchmarks.real_models.model_files import Pair
from benchmarks.real_models.options import pair_files
from benchmarks.real_models.prompts import Prompt, load_prompts
from benchmarks.real_models.results import OFF, Measurement, Mode, Timing
from dsd_client.client import Client
from dsd_client.conversation_options import SPECULATIONS
from dsd_client.target_model import TargetModel
from dsd_core.speculation.ids import TokenId
from testbed.emulation.gpu_profiles import USUAL_TOP_K

MACHINES = 3
MODES = ("off", "blocking", "default", "recall")


async def run_live(given: argparse.Namespace, results: Path) -> list[Measurement]:
    """Measure the selected grid, appending each request to `results` as soon as it ends."""
    pair = pair_files(given)
    target = TargetModel.load(pair.target)
    prompts = load_prompts(given.data, given.datasets, range(given.prompts), target)
    [warm_up] = load_prompts(given.data, given.datasets[:1], range(given.prompts, given.prompts + 1), target)
    measurements = []
    async with home(pair.target, MACHINES, has_links=any(given.delays), rpc_programs=given.rpc, threads=None) as machines:
        joins = machines.swarm.joins
        async with _client(joins, pair, OFF) as first:
            await _request(first, OFF, warm_up, 0.0, tokens=2)  # The first pass pages the weights in.
        for delay, temperature in product(given.delays, given.temperatures):
            await machines.set_delay(delay / 1000)
            async with aclosing(_turns(joins, pair, _modes(given), prompts, warm_up)) as turns:
                async for client, mode, prompt in turns:
                    # The TPOT of plain decoding hardly varies.
                    tokens = min(given.off_tokens, given.tokens) if mode in (OFF, Mode("rpc")) else given.tokens
                    if client is not None:
                        timing = await _request(client, mode, prompt, temperature, tokens)
                    elif machines.rpc is not None and prompt.index < (given.rpc_prompts or given.prompts):
                        timing = await _rpc_request(machines.rpc, target, pair, mode, prompt, temperature, tokens, delay)
                    else:
                        continue
                    if prompt is not warm_up:
                        measurements.append(Measurement(delay, mode, prompt.dataset, prompt.index, temperature, timing))
                        _save(measurements[-1], results)
    return measurements


def _modes(given: argparse.Namespace) -> list[Mode]:
    """Expand modes by lookahead and client. `off` and `blocking` learn nothing, so they run only cold."""
    modes = []
    for name in given.modes:
        lookaheads = given.lookaheads if name == "blocking" else [None]
        clients = ["cold"] if name in ("off", "blocking") else given.clients
        modes += [Mode(name, lookahead, client == "warm") for lookahead in lookaheads for client in clients]
    if given.rpc is not None:
        modes += [Mode("rpc"), *(Mode("rpc", each.length, min_probability=each.min_probability) for each in given.rpc_drafts)]
    return modes


async def _turns(
    joins: Sequence[str], pair: Pair, modes: Sequence[Mode], prompts: Sequence[Prompt], warm_up: Prompt
) -> AsyncGenerator[tuple[Client | None, Mode, Prompt], None]:
    """Yield the requests to make. No client sees a prompt twice, so no mode drafts from an answer that another produced.

    Modes take turns on each prompt, in rotating order, so that a drift in the machine's speed affects them alike.
    llama.cpp's RPC has no client here.
    """
    async with AsyncExitStack() as stack:
        warm = {mode: await stack.enter_async_context(_client(joins, pair, mode)) for mode in modes if mode.is_warm}
        for mode, client in warm.items():
            yield client, mode, warm_up
        for number, prompt in enumerate(prompts):
            first = number % len(modes)
            for mode in (*modes[first:], *modes[:first]):
                if mode.is_warm or mode.name == "rpc":
                    yield warm.get(mode), mode, prompt
                else:
                    async with _client(joins, pair, mode) as client:
                        yield client, mode, prompt


def _client(joins: Sequence[str], pair: Pair, mode: Mode) -> Client:
    """Make a client without a data directory and without prefix caching."""
    return Client(joins, pair.target, {"off": "none", "recall": "recall"}.get(mode.name, pair.drafter), keep=False)


async def _request(client: Client, mode: Mode, prompt: Prompt, temperature: float, tokens: int) -> Timing:
    gc.collect()  # Ends the tokenizer and drafter processes of earlier clients, outside the timed request.
    result = await client.generate(
        prompt.tokens,
        max_new_tokens=tokens,
        sampling=replace(prompt.sampling(temperature), top_k=USUAL_TOP_K),
        speculation=next((name for name in SPECULATIONS if name == mode.name), "streaming"),
        lookahead=mode.lookahead,
    )
    stats = result.stats
    assert not stats.cached_tokens, "every request prefills its whole prompt"
    tpot = (stats.seconds - stats.seconds_to_first_token) / max(1, stats.new_tokens - 1)
    return Timing(1000 * stats.seconds_to_first_token, 1000 * tpot, stats.wasted, list(map(TokenId, result.token_ids)))


async def _rpc_request(
    rpc: LlamaRpc, target: TargetModel, pair: Pair, mode: Mode, prompt: Prompt, temperature: float, tokens: int, delay_ms: float
) -> Timing:
    drafts = RpcDrafts(mode.lookahead, mode.min_probability) if mode.lookahead else None
    text = target.tokenizer.decode(prompt.tokens, skip_special_tokens=False)
    answer = await rpc.generate(
        text, tokens, temperature=temperature, delay=delay_ms / 1000, drafter=pair.drafter, drafts=drafts
    )
    answered = target.encode(answer.text, add_special_tokens=False)[: answer.tokens]
    return Timing(1000 * answer.ttft_seconds, 1000 * answer.tpot_seconds, 0, list(map(TokenId, answered)))


def _save(measurement: Measurement, results: Path) -> None:
    measurement.append_to(results)
    request, timing = f"{measurement.dataset} {measurement.index}", measurement.timing
    figures = f"TTFT {timing.ttft_ms:.0f} ms, TPOT {timing.tpot_ms:.1f} ms"
    print(f"{measurement.delay_ms:g} ms, {request}, {measurement.mode}: {figures}", file=sys.stderr)
