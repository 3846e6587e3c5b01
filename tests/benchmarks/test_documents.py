"""A smoke test of the documents benchmark, on the toy model."""

import pytest

from benchmarks.serving import documents
from dsd_core import toy_model

pytestmark = pytest.mark.faults("benchmarks")


async def test_documents_benchmark_reads_pdfs_beside_a_stream(capsys):
    await documents.main(["--model", f"{toy_model.TARGET_NAME}:Q8_0", "--pages", "2", "--tokens", "16", "--repeats", "1"])
    idle, _, speeds, _ = capsys.readouterr().out.splitlines()
    assert idle.startswith("2 pages, 11,")
    assert float(speeds.rpartition("ratio ")[2]) > 0
