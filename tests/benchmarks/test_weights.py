"""A smoke test of the benchmark of weights from peers."""

import re

import pytest

from benchmarks.weights import transfer
from tests.engine.weights.gguf import tiny_models

pytestmark = pytest.mark.faults("benchmarks")


async def test_both_parts_report_their_figures(tmp_path, capsys):
    model = tiny_models.write("llama", tmp_path / "tiny.gguf", chat=True)
    await transfer.main(["--model", str(model), "--tokens", "4", "--repeats", "1"])
    figures = dict(re.findall(r"^([a-z ]+): (\S+)", capsys.readouterr().out, re.MULTILINE))
    assert figures.keys() == {"received", "speed", "extra memory", "equal text", "stream", "upload"}
    assert figures["equal text"] == "yes,"
    assert float(figures["received"]) >= 1
