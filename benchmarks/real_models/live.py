"""Measure requests on computing nodes behind emulated links, all on this machine."""

import gc
import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, aclosing
from itertools import product
from pathlib import Path

from benchmarks.baselines.llama_rpc import LlamaRpc, RpcDrafts
from benchmarks.emulation.linked_swarm import linked_swarm
from benchmarks.real_models.model_files import Pair
from benchmarks.real_models.options import Options
from benchmarks.real_models.pinning import CLIENT_CORE, CORES, NODE_CORE, on_core
from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.results import OFF, Measurement, Mode, Timing, read_measurements
from dsd_client.client import Client
from dsd_client.target_model import TargetModel
from dsd_core.decoding.ids import TokenId

LIVE_LOOKAHEADS = (1, 2, 3, 5, 7)


async def run_live(options: Options, results: Path) -> list[Measurement]:
    """Measure the selected grid, appending each request to `results` as soon as it ends."""
    pair = options.model_files()
    target = TargetModel.load(pair.target)
    prompts = options.load_prompts(target)
    warm_up = options.load_prompts(target, range(options.prompts, options.prompts + 1))[0]
    setting = "deterministic" if options.deterministic else "live"
    # `off` has a constant TPOT, so it decodes a whole answer only once, for the comparison of texts.
    decoded = {each.request for each in read_measurements(results) if (each.setting, each.mode) == (setting, OFF)}
    measurements = []
    flags = ["--deterministic"] if options.deterministic else []
    async with AsyncExitStack() as stack:
        with on_core(NODE_CORE if options.pinned else None):
            swarm = linked_swarm(options.stages, model=pair.target, options=flags, threads=None)
            linked = await stack.enter_async_context(swarm)
            if options.rpc is not None:
                threads = 1 if options.pinned else len(CORES)
                rpc = await stack.enter_async_context(LlamaRpc(options.rpc, pair.target, options.stages, threads))
        stack.enter_context(on_core(CLIENT_CORE if options.pinned else None))
        joins = linked.swarm.joins
        async with _client(joins, pair, OFF) as first:
            await _request(first, OFF, warm_up, 0.0, tokens=2)  # The first pass pages the weights in.
        for delay, temperature in product(options.delays, options.temperatures):
            await linked.links.set_delay(delay / 1000)
            modes = options.live_modes(LIVE_LOOKAHEADS)
            async with aclosing(_turns(joins, pair, modes, prompts, warm_up)) as turns:
                async for client, mode, prompt in turns:
                    request = prompt.dataset, prompt.index, temperature
                    is_short = mode == OFF and request in decoded
                    tokens = min(options.off_tokens, options.tokens) if is_short else options.tokens
                    if client is None:
                        timing = await _rpc_request(rpc, target, options, mode, prompt, temperature, delay)
                    else:
                        timing = await _request(client, mode, prompt, temperature, tokens)
                    if prompt is not warm_up:
                        measurements.append(Measurement(setting, delay, mode, *request, timing))
                        _save(measurements[-1], results)
            decoded |= {each.request for each in measurements if each.mode == OFF}
    return measurements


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
    drafter = {"off": "none", "recall": "recall", "ngram": "ngram"}.get(mode.name, pair.drafter or "recall")
    return Client(joins, pair.target, drafter, keep=False)


async def _request(client: Client, mode: Mode, prompt: Prompt, temperature: float, tokens: int) -> Timing:
    gc.collect()  # Ends the tokenizer and drafter processes of earlier clients, outside the timed request.
    result = await client.generate(
        prompt.tokens,
        max_new_tokens=tokens,
        sampling=prompt.sampling(temperature),
        speculation=mode.name if mode.name in ("off", "blocking") else "streaming",
        lookahead=mode.lookahead,
        acceptance="adaptive" if mode.is_adaptive else "exact",
    )
    stats = result.stats
    if mode.is_adaptive and stats.acceptance_mode == "exact":
        print(f"acceptance stayed exact: {stats.acceptance_note}", file=sys.stderr)
    assert not stats.cached_tokens, "every request prefills its whole prompt"
    tpot = (stats.seconds - stats.seconds_to_first_token) / max(1, stats.new_tokens - 1)
    return Timing(1000 * stats.seconds_to_first_token, 1000 * tpot, stats.wasted, list(map(TokenId, result.token_ids)))


async def _rpc_request(
    rpc: LlamaRpc, target: TargetModel, options: Options, mode: Mode, prompt: Prompt, temperature: float, delay_ms: float
) -> Timing:
    pair = options.model_files()
    drafts = RpcDrafts(mode.lookahead) if pair.drafter and mode.lookahead else None
    tokens = options.tokens if drafts else min(options.off_tokens, options.tokens)
    text = target.tokenizer.decode(prompt.tokens, skip_special_tokens=False)
    answer = await rpc.generate(
        text, tokens, temperature=temperature, delay=delay_ms / 1000, drafter=pair.drafter, drafts=drafts
    )
    answered = target.encode(answer.text, add_special_tokens=False)[: answer.tokens]
    return Timing(1000 * answer.ttft_seconds, 1000 * answer.tpot_seconds, 0, list(map(TokenId, answered)))


def _save(measured: Measurement, results: Path) -> None:
    measured.append_to(results)
    request = f"{measured.delay_ms:g} ms, {measured.dataset} {measured.index}, temperature {measured.temperature:g}"
    timing = measured.timing
    print(f"{request}, {measured.mode}: TTFT {timing.ttft_ms:.0f} ms, TPOT {timing.tpot_ms:.1f} ms", file=sys.stderr)
