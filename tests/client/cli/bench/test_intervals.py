"""The interval of a ratio."""

import math
from operator import truediv
from random import Random

import pytest

from dsd_client.cli.bench.intervals import PairedLoss, ratio_of_sums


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


@pytest.mark.parametrize(("lost", "gained"), [(0.07, 0.0), (0.1, 0.0), (0.15, 0.0), (0.12, 0.03), (0.1, 0.1), (0.02, 0.2)])
def test_the_bound_of_a_loss_holds_in_at_least_95_of_100_benchmarks(lost, gained):
    count = 40

    def probability(found):
        ways = math.comb(count, found.lost) * math.comb(count - found.lost, found.gained)
        return ways * lost**found.lost * gained**found.gained * (1 - lost - gained) ** (count - found.lost - found.gained)

    outcomes = [PairedLoss(count, one, other) for one in range(count + 1) for other in range(count + 1 - one)]
    likely = [found for found in outcomes if probability(found) > 1e-6]
    assert sum(probability(found) for found in likely if found.upper_bound >= lost - gained) >= 0.95


def test_the_bound_of_a_loss_is_near_the_exact_one_and_grows_with_each_lost_answer():
    exact = [0.0295, 0.0466, 0.0616]  # Clopper and Pearson's.
    assert [PairedLoss(100, lost, 0).upper_bound for lost in range(3)] == pytest.approx(exact, abs=0.007)
    assert PairedLoss(100, 100, 0).upper_bound == 1
