"""The speed test on blank weights, for each kind of GGUF model."""

import subprocess
import sys
from contextlib import closing

import pytest

from dsd_engine.weights.gguf.weights import Weights
from dsd_node.placement.serving_plan import plan_serving
from dsd_node.placement.speed_test import measure_speed
from tests.engine.weights.gguf.tiny_models import write


@pytest.mark.rotating
@pytest.mark.parametrize("family", ["llama3", "qwen3", "qwen3moe", "gemma3", "gpt-oss", "deepseek2", "lfm2"])
def test_the_speed_test_reads_no_weights_and_leaves_no_file(family, tmp_path, monkeypatch):
    plan = plan_serving(str(write(family, tmp_path / "model.gguf")), "cpu", "auto", None, ())
    monkeypatch.setattr(Weights, "pieces", lambda *_: pytest.fail("the speed test read weights"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    speed = measure_speed(plan)
    assert speed.layer_seconds > 0
    assert speed.head_seconds > 0
    assert [path.name for path in tmp_path.iterdir()] == ["model.gguf"]


def test_a_blank_span_keeps_its_file_for_a_restarted_worker(tmp_path):
    plan = plan_serving(str(write("qwen3", tmp_path / "model.gguf")), "cpu", "auto", None, ())
    with closing(plan.runtime.load_blank(range(1))) as span:
        span.context.worker.close()
        assert not span.reserve(16).closed


def test_the_speed_test_does_not_import_torch(tmp_path):
    program = (
        "import sys; from dsd_node.placement import serving_plan, speed_test;"
        "speed = speed_test.measure_speed(serving_plan.plan_serving(sys.argv[1], 'cpu', 'auto', None, ()));"
        "print(speed.layer_seconds > 0, 'torch' in sys.modules)"
    )
    model = write("qwen3", tmp_path / "model.gguf")
    assert subprocess.check_output([sys.executable, "-c", program, model], text=True) == "True False\n"
