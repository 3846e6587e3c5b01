"""The benchmark of `dsd up`'s start runs, on toy models."""

import pytest

from benchmarks.overhead import hub_start
from tests.benchmarks.test_benchmarks import table_rows
from tests.engine.weights.gguf import tiny_models
from tests.faults.home.machines import MODEL, lan  # noqa: F401

pytestmark = pytest.mark.faults("home")


@pytest.mark.usefixtures("lan")  # skips without network namespaces
async def test_a_stored_model_is_compared_with_a_local_file(capsys, tmp_path):
    file = tiny_models.write("llama", tmp_path / "tiny.gguf", chat=True)
    await hub_start.main(["--model", MODEL, "--file", str(file), "--repeats", "1"])
    rows = table_rows(capsys.readouterr().out)
    assert (rows["local file"][1], rows["stored hub model"][1] > 0) == (1.0, True)
