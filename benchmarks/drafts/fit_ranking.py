"""Fit the initial weights with which the draft cache ranks its candidates, and print them for `ranking.py`.

    python -m benchmarks fit_ranking --recorded FILE [--sampled FILE] [--model smollm2]

`python -m benchmarks record` writes the recordings. Each is read by a new client per completion and by one client for all,
with the model's bundled cache and without, so that the weights suit all four.
"""

import argparse
from collections.abc import Sequence
from itertools import product
from pathlib import Path

import numpy as np

from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.drafters.draft_cache import load_initial_cache
from dsd_core.speculation.drafting.draft_cache import DraftCache, DraftCacheView
from dsd_core.speculation.drafting.ranking import INITIAL_WEIGHTS, OTHER, Evidence, Ranker
from dsd_core.speculation.drafting.successors import Successors
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.tree import TokenTree
from testbed.emulation.recorded import Trace, read_recording
from testbed.emulation.verdicts import rule_at

RIDGE = 1.0
"""The weight of the L2 penalty, which decides between features that always occur together."""
NEWTON_STEPS, MAX_STEP_NATS = 12, 1.5


class Collector(Ranker):
    """Collects each position's evidence and the candidate that came true, instead of learning from them."""

    def __init__(self) -> None:
        super().__init__()
        self.samples: list[tuple[Evidence, TokenId]] = []

    def learn(self, evidence: Evidence, choice: TokenId) -> None:
        self.samples.append((evidence, choice if choice in evidence else OTHER))


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--recorded", type=Path, required=True, metavar="FILE", help="greedy completions")
    parser.add_argument("--sampled", type=Path, metavar="FILE", help="completions at temperature 1")
    parser.add_argument("--model", default="smollm2", help="model that was recorded")
    given = parser.parse_args(arguments)
    collector = Collector()
    recordings = [(given.recorded, 0.0), *([(given.sampled, 1.0)] if given.sampled else [])]
    bundled = load_initial_cache(TargetModel.load(given.model))
    for (file, temperature), initial, is_warm in product(recordings, (bundled, None), (False, True)):
        cache = DraftCache(Successors(beneath=initial), ranker=collector)
        for trace in read_recording(file):
            if not is_warm:
                cache = DraftCache(Successors(beneath=initial), ranker=collector)
            follow(trace, cache, rule_at(temperature))
    for feature, weight in fit(collector.samples).items():
        print(f'    "{feature}": {weight:.2f},')


def follow(trace: Trace, cache: DraftCache, rule: ChoiceRule) -> None:
    """Look up the candidates for each token of a completion and commit it, as a session does."""
    view, tree = DraftCacheView(cache, rule), TokenTree()
    for token in trace.prompt:
        tree.commit(tree.add(tree.tip.id, token))
    view.read(tree.tokens)
    for verdict in trace.verdicts:
        view.after(tree, tree.tip)
        view.learn(tree, tree.tip, verdict)
        view.decide(tree.tip, verdict.choice)
        tree.commit(tree.add(tree.tip.id, verdict.choice))
    view.end(tree.tokens)


def fit(samples: Sequence[tuple[Evidence, TokenId]]) -> dict[str, float]:
    """Return the weights with the highest penalised likelihood, by Newton's method."""
    names = list(INITIAL_WEIGHTS)
    values = np.array([[features.get(name, 0.0) for name in names] for each, _ in samples for features in each.values()])
    chosen = np.array([token == choice for each, choice in samples for token in each], float)
    counts = np.array([len(each) for each, _ in samples], np.int64)
    starts = (np.cumsum(counts) - counts).astype(np.int64)
    weights = np.zeros(len(names))
    for _ in range(NEWTON_STEPS):
        odds = np.exp(values @ weights)
        probabilities = odds / np.repeat(np.add.reduceat(odds, starts), counts)
        weighted = values * probabilities[:, None]
        means = np.add.reduceat(weighted, starts)
        hessian = values.T @ weighted - means.T @ means + RIDGE * np.eye(len(names))
        step = np.linalg.solve(hessian, values.T @ (chosen - probabilities) - RIDGE * weights)
        weights += step / max(1.0, np.abs(step).max() / MAX_STEP_NATS)
    return dict(zip(names, weights.tolist(), strict=True))
