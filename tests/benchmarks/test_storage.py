"""A smoke test of the benchmark of stored weights."""

import re

import pytest

from benchmarks.weights import storage
from tests.engine.weights.gguf import tiny_models

pytestmark = pytest.mark.faults("benchmarks")


async def test_a_move_fetches_its_layers_and_both_starts_are_timed(tmp_path, capsys):
    model = tiny_models.write("llama", tmp_path / "tiny.gguf", chat=True)
    await storage.main(["--model", str(model), "--repeats", "1"])
    figures = dict(re.findall(r"^([a-z. ]+): (\S+)", capsys.readouterr().out, re.MULTILINE))
    assert figures.keys() == {"fetched", "stored", "llama.cpp", "first start", "later start", "half of the layers"}
    assert 1 <= float(figures["fetched"]) < 1.5
