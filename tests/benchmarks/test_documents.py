"""A smoke test of the documents benchmark, on the toy model."""

import pytest

from benchmarks.serving import documents
from dsd_core import toy_model
from testbed.pdfs import full_pages

pytestmark = pytest.mark.faults("benchmarks")


async def test_documents_benchmark_reads_pdfs_beside_a_stream(capsys):
    await documents.main(["--model", f"{toy_model.TARGET_NAME}:Q8_0", "--pages", "2", "--tokens", "16", "--repeats", "1"])
    idle, _, speeds, _ = capsys.readouterr().out.splitlines()
    assert idle.startswith(f"2 pages, {sum(map(len, full_pages(2))):,} characters: median")
    assert float(speeds.rpartition("ratio ")[2]) > 0


async def test_documents_benchmark_compares_ten_times_the_pages(capsys):
    await documents.main(["--scaling", "--pages", "2", "--repeats", "1"])
    *sizes, ratio = capsys.readouterr().out.splitlines()
    assert [line.partition(",")[0] for line in sizes] == ["2 pages", "2 pages", "20 pages"]
    assert float(ratio.rpartition("ratio ")[2]) > 0
