"""The interval of a ratio."""

import math
from operator import truediv
from random import Random

import pytest

from dsd_client.bench.intervals import ratio_of_sums


@pytest.mark.parametrize("runs", [3, 12])
def test_the_interval_covers_the_true_ratio_in_about_95_of_100_benchmarks(runs):
    rng = Random(runs)

    def benchmark():
        lengths = [rng.uniform(1, 3) for _ in range(runs)]
        return [(2 * length * rng.lognormvariate(0, 0.3), length * rng.lognormvariate(0, 0.3)) for length in lengths]

    ratios = [ratio_of_sums(benchmark(), truediv) for _ in range(300)]
    assert 0.91 < sum(ratio.low <= 2 <= ratio.high for ratio in ratios) / len(ratios) < 0.99


@pytest.mark.parametrize("runs", [[(5, 2)], [(5, 2), (5, 2)], [(5, 2), (0, 0), (0, 0)]])
def test_too_few_runs_get_no_interval(runs):
    ratio = ratio_of_sums(runs, truediv)
    assert (str(ratio), ratio.high) == ("2.50 (too few runs)", math.inf)
    assert ratio.as_json() == {"value": 2.5, "interval": None}


@pytest.mark.parametrize("runs", [[], [(1, 0)] * 3, [(0, 1)] * 3])
def test_nothing_measured_gives_no_ratio(runs):
    assert ratio_of_sums(runs, truediv) is None
