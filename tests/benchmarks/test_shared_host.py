"""Streaming against blocking on simulated stages that secretly share a host."""

import pytest

from benchmarks.papers.shared_host import HOSTS, blocking, main, streaming, tpot_ms


@pytest.mark.faults("benchmarks")
@pytest.mark.parametrize(
    ("hosts", "delay", "tokens", "limit"),
    [("shared", 1, [64] * 4, 1.05), ("shared", 25, [256], 1.05), ("shared", 1, [64] * 12, 1.05), ("separate", 1, [256], 0.85)],
)
def test_streaming_keeps_up_with_blocking_on_a_shared_host_and_beats_it_on_separate_ones(hosts, delay, tokens, limit):
    streamed, blocked = (
        sum(tpot_ms(each, HOSTS[hosts], delay, tokens, seed) for seed in (1, 2)) for each in (streaming, blocking)
    )
    assert streamed / blocked <= limit


@pytest.mark.faults("benchmarks")
async def test_the_table_has_a_row_for_each_kind_of_host(capsys):
    await main(["--delays", "1", "--answers", "1", "--tokens", "16", "--seeds", "2"])
    assert capsys.readouterr().out.count(" to ") == len(HOSTS)
