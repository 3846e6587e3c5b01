"""The benchmark of a batch job runs, on the toy model."""

import pytest

from benchmarks.two_machines import batch

pytestmark = pytest.mark.faults("benchmarks")


async def test_a_burst_reports_its_rate_its_cpu_time_and_the_memory(capsys, monkeypatch):
    monkeypatch.setattr(batch, "SETTLE_SECONDS", 0.0)
    await batch.main(["--requests", "10", "--singles", "2"])
    rate, parts, deferred, memory, singles = capsys.readouterr().out.splitlines()
    assert ", 0 failed" in rate
    assert len(parts.partition(": ")[2].split()) == batch.PARTS
    assert deferred.startswith("  CPU until the nodes are idle again: ")
    assert memory.endswith("1.00 times the first")
    assert float(singles.rpartition(" ")[2]) > 0
