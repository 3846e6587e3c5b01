"""A conversion stores the hub's unquantised tensors first, where that saves downloads or requests."""

import shutil

import pytest
from safetensors.numpy import save_file

from dsd_engine.loader.find import find_model
from dsd_engine.weights.disk.stored_models import stored_models
from dsd_engine.weights.hub import remote_file
from tests.conftest import save
from tests.engine.weights.gguf.hub import CHECKPOINT, serving
from tests.engine.weights.gguf.test_qwen_conversion import text_model
from tests.engine.weights.lora.test_adapter import WEIGHTS, values
from tests.engine.weights.sharing.machines import runtime_of, span_content
from tests.engine.weights.sharing.test_folders import write_adapter

pytestmark = pytest.mark.faults("weights")

SPAN = range(2, 4)


@pytest.fixture
def hub(target, tmp_path, monkeypatch):
    with serving(target.directory, tmp_path / "home", monkeypatch) as hub:
        yield hub


def open_adapter(directory, base, factor=1):
    write_adapter(directory, str(base))
    save_file({name: factor * each for name, each in values().items()}, directory / WEIGHTS)
    return find_model(f"{directory}:Q8_0")


def test_a_second_adapter_of_a_hub_model_downloads_none_of_its_layers_again(hub, tmp_path):
    first, second = open_adapter(tmp_path / "first", CHECKPOINT), open_adapter(tmp_path / "second", CHECKPOINT, 2)
    stated, reports = runtime_of(first).download_bytes(SPAN), []
    of_first = span_content(first, SPAN, lambda loaded, total: reports.append((loaded, total)))
    assert (stated, stated) in reports
    hub.requests.clear()

    assert runtime_of(second).download_bytes(SPAN) == 0
    of_second = span_content(second, SPAN)

    assert hub.requests == []
    assert of_first != of_second == span_content(open_adapter(tmp_path / "local", hub.directory, 2), SPAN)
    assert f"{CHECKPOINT}:unquantised" in [model.name for model in stored_models()]


def test_a_disk_with_room_only_for_the_converted_layers_gets_those(hub, tmp_path, monkeypatch):
    expected = span_content(open_adapter(tmp_path / "local", hub.directory), SPAN)
    usage = shutil.disk_usage(tmp_path)._replace(free=len(expected))
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    assert span_content(open_adapter(tmp_path / "lora", CHECKPOINT), SPAN) == expected
    assert f"{CHECKPOINT}:unquantised" not in [model.name for model in stored_models()]


def test_experts_that_are_stored_one_by_one_cost_no_request_each(quiet, tokenizer, tmp_path, monkeypatch):
    directory = save(text_model("qwen3_5_moe", tokenizer), tokenizer, tmp_path / "model").directory
    monkeypatch.setattr(remote_file, "SMALL_GAP", 0)  # A real expert's matrices are larger than the gap.
    with serving(directory, tmp_path / "home", monkeypatch) as hub:
        model = find_model(f"{CHECKPOINT}:Q8_0")
        hub.requests.clear()
        content = span_content(model, SPAN)
        assert len(hub.requests) <= 4
        assert not list(tmp_path.rglob("unquantised-*"))
        assert content == span_content(find_model(f"{directory}:Q8_0"), SPAN)
