"""Measure the CPU time of choosing a token from one row of synthetic logits, for each way of sampling."""

import argparse
import time
from collections.abc import Sequence
from statistics import median

import numpy as np

from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import ChoiceRule, verdict
from dsd_core.decoding.ids import TreeTokenId

SAMPLERS = {
    "greedy": SamplingParams(),
    "temperature 0.7": SamplingParams(temperature=0.7, seed=1),
    "top_p 0.9": SamplingParams(temperature=0.7, top_p=0.9, seed=1),
    "top_p 0.9, top_k 40": SamplingParams(temperature=0.7, top_p=0.9, top_k=40, seed=1),
}


async def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks sampling", description=__doc__)
    parser.add_argument("--vocabulary", type=int, default=151_936, help="Number of logits in a row.")
    parser.add_argument("--spread", type=float, default=3.0, help="Standard deviation of the logits.")
    parser.add_argument("--rows", type=int, default=100, help="Number of rows to take the median of.")
    given = parser.parse_args(arguments)
    rows = np.random.default_rng(0).normal(0, given.spread, (given.rows, given.vocabulary)).astype(np.float32)
    print(f"{'sampler':22}{'top tokens':>10}{'ms per row':>12}{'x greedy':>10}")
    for top_count in (8, 0):
        seconds: dict[str, list[float]] = {name: [] for name in SAMPLERS}
        for position, logits in enumerate(rows):
            for name, params in SAMPLERS.items():
                started = time.thread_time()
                verdict(TreeTokenId(1), logits, ChoiceRule(params, top_count=top_count), position=position)
                seconds[name].append(time.thread_time() - started)
        for name, taken in seconds.items():
            print(f"{name:22}{top_count:10}{median(taken) * 1000:12.2f}{median(taken) / median(seconds['greedy']):10.1f}")
