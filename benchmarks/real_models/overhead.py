"""Measure what DSD itself costs beside forward passes, so that replays can charge it.

Transport and the controller are timed with the thin pair, whose layers are nearly free. Sampling is timed on real logits.
"""

import tempfile
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from statistics import median

from benchmarks.emulation.linked_swarm import linked_swarm
from benchmarks.emulation.thin_model import ThinPair, write_pair
from benchmarks.emulation.verdicts import Line
from benchmarks.real_models.costs import GPU_LIKE, NO_OVERHEAD, Overhead, load_whole, measure_costs
from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.recording import record
from benchmarks.real_models.replay import ClientState, Pipeline, ReplayWorld
from benchmarks.real_models.results import Mode
from dsd_client.client import Client
from dsd_core.backends.find import find_model
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import ChoiceRule, verdict
from dsd_core.decoding.drafting.successors import WIDTH
from dsd_core.decoding.ids import ROOT, TokenId

SMALL_VOCAB_SIZE = 512
"""So few tokens that sampling, which is charged separately, takes no time."""
PROMPT = Prompt("thin", 0, tuple(map(TokenId, range(300, 308))))
TOKENS, REPEATS = 64, 3
DELAY_MS = 10.0
"""A delay at which the controller keeps several frames in flight, and after which processes wake from sleep."""


async def measure_overhead(target: str, stages: int) -> Overhead:
    """Time sampling, a hop and a step of the controller. The machine must be otherwise idle."""
    with tempfile.TemporaryDirectory() as folder:
        thin = write_pair(Path(folder), SMALL_VOCAB_SIZE, find_model(target).shape.hidden_size)
        hop_seconds, step_seconds = await _hop_seconds(thin, stages), _step_seconds(thin)
    return Overhead(hop_seconds, step_seconds, *_sampling_seconds(target))


async def _hop_seconds(thin: ThinPair, stages: int) -> float:
    """Return what plain decoding takes beyond its passes and delays, per hop."""
    model = str(thin.target)
    pass_seconds = sum(stage.decode.seconds(1) for stage in measure_costs(model, None, stages).stages)
    tpots = []
    async with linked_swarm(stages, model=model) as linked, Client(linked.swarm.joins, model, "none", keep=False) as client:
        await linked.links.set_delay(DELAY_MS / 1000)
        for _ in range(REPEATS):
            answer = await client.generate(PROMPT.tokens, max_new_tokens=TOKENS, sampling=PROMPT.sampling(0), speculation="off")
            tpots.append((answer.stats.seconds - answer.stats.seconds_to_first_token) / (answer.stats.new_tokens - 1))
    return max(0.0, (median(tpots) - pass_seconds) / (stages + 1) - DELAY_MS / 1000)


def _step_seconds(thin: ThinPair) -> float:
    """Return the CPU time of a replay per draft result or verdict message: the session, its policy and the draft cache."""
    with ExitStack() as stack:
        target, drafter = (stack.enter_context(closing(load_whole(str(path)))) for path in (thin.target, thin.drafter))
        [request] = record(target, drafter, PROMPT, [0.0], TOKENS, frozenset())
    pipeline, seconds = Pipeline(replace(GPU_LIKE, overhead=NO_OVERHEAD), DELAY_MS), []
    for _ in range(REPEATS):
        world = ReplayWorld(request, pipeline, Mode("default"), ClientState(None))
        began = time.thread_time()
        world.answer()
        seconds.append((time.thread_time() - began) / world.steps)
    return median(seconds)


def _sampling_seconds(target: str) -> tuple[tuple[float, float], tuple[float, float]]:
    """Return the seconds per row, greedy and sampled, each without and with top tokens."""
    with closing(load_whole(target)) as span:
        line = Line(span, len(PROMPT.tokens))
        rows = [line.logits(PROMPT.tokens[:length]).copy() for length in range(1, len(PROMPT.tokens) + 1)]
        line.memory.close()

    def seconds(temperature: float, top_count: int) -> float:
        rule, taken = ChoiceRule(SamplingParams(temperature=temperature, seed=0), top_count=top_count), []
        for position, logits in enumerate(REPEATS * rows):
            began = time.perf_counter()
            verdict(ROOT, logits, rule, position=position)
            taken.append(time.perf_counter() - began)
        return median(taken)

    return (seconds(0.0, 0), seconds(0.0, WIDTH)), (seconds(0.7, 0), seconds(0.7, WIDTH))
