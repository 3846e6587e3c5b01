"""The benchmark of a public swarm, at a small size."""

import pytest

from benchmarks.public_swarm import command
from tests.benchmarks.test_placement import rows_of

pytestmark = pytest.mark.faults("benchmarks")


async def test_public_swarm_benchmark_agrees_with_whole_nodes_and_ends_with_the_mean_ratio(capsys):
    await command.main(["--sizes", "100", "--seeds", "0", "--clients", "20", "--idle-among", "40", "--whole-nodes", "14"])
    printed = capsys.readouterr().out
    (_, *ratios), (_, *token_ms), (_, _, ratio, without_nearby, _, far, without_pings) = rows_of(printed)
    for simplified, whole in (ratios, token_ms):
        assert float(whole) == pytest.approx(float(simplified), rel=0.15)
    assert 1 <= float(ratio) <= min(1.1, float(without_nearby))
    assert float(far) < float(without_pings)
    assert "An idle node among 40 uses" in printed
    assert float(printed.split()[-1]) == pytest.approx(float(ratio), abs=0.006)
