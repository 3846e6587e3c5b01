"""`dsd-node plan` answers from a model's header."""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dsd_core.errors import UnsupportedModel, UsageError
from dsd_engine.weights.gguf.format import read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_node.__main__ import cli
from dsd_node.commands.plan import _context_cap
from tests.conftest import TinyModel
from tests.engine.weights.gguf import real_sizes
from tests.engine.weights.gguf.hub import REPOSITORY, serving

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")

GIB = 1 << 30


def plan(model: object, *options: str) -> str:
    return CliRunner().invoke(cli, ["plan", "--model", str(model), "--device", "cpu", *options], catch_exceptions=False).stdout


def estimates(model: object, *options: str) -> dict[int, dict]:
    return {each["context_length"]: each for each in json.loads(plan(model, "--json", *options))["estimates"]}


@pytest.mark.faults("commands")
def test_llama_70b_needs_three_to_six_16_gib_machines_depending_on_context(tmp_path: Path) -> None:
    found = estimates(real_sizes.llama_70b(tmp_path), "--memory", "16", "--sessions", "1", "--context-length", "20000")
    assert list(found) == [4096, 8192, 20_000, 32_768, 131_072]
    assert found[131_072]["kv_cache_bytes"] == 40 * GIB
    assert 38 < found[4096]["total_bytes"] / GIB < 40
    assert [each["machines"] for each in found.values()] == [3, 3, 3, 4, 6]
    assert len(range(*found[4096]["layers"])) == 34, "the last one only with smaller passes"
    for each in found.values():
        assert [layer for span in each["spans"] for layer in range(*span)] == list(range(80))


@pytest.mark.faults("commands")
def test_the_plan_for_a_hybrid_model_shows_valid_cuts_and_layers_that_fit(tmp_path: Path) -> None:
    lines = plan(real_sizes.qwen35_27b(tmp_path), "--memory", "12").splitlines()
    assert lines[1] == "supported   yes, qwen35 on llama.cpp; it can be split at 59 of 63 layer boundaries"
    assert lines[9].split("   ")[-2:] == ["layers that fit", "such machines"]
    assert lines[10].split()[:3] == ["4,096", "5.7", "GiB"]
    assert lines[-1].startswith("at --context-length 4096: --layers 0:")


@pytest.mark.faults("commands")
def test_the_plan_says_when_the_model_caps_the_context(tmp_path: Path) -> None:
    capped = plan(real_sizes.qwen35_27b(tmp_path), "--memory", "200", "--context-length", "2000000")
    assert "capped      2,000,000 tokens were asked for, but the model has only 131,072" in capped


@pytest.mark.parametrize(("asked", "ending"), [(None, ""), (6000, ""), (8000, "the machines' plan has only 6,000")])
def test_a_plan_counts_as_capped_only_below_the_context_that_was_asked_for(asked: int | None, ending: str) -> None:
    swarm = SimpleNamespace(stages=["desk"], context_length=6000)
    assert _context_cap(asked, 8192, swarm).partition("but ")[2] == ending


@pytest.mark.faults("commands")
def test_memory_options_change_the_plan(tmp_path: Path) -> None:
    path = real_sizes.gemma3_27b(tmp_path)
    options = ("--swa-full",), (), ("--kv-cache-type", "q8_0")
    full, windowed, quantised = (estimates(path, *each)[32_768]["kv_cache_bytes"] for each in options)
    assert windowed < full / 3
    assert quantised == windowed * 17 // 32


@pytest.mark.faults("commands")
def test_the_plan_reports_a_machine_too_small_for_any_layer(tmp_path: Path) -> None:
    lines = plan(real_sizes.llama_70b(tmp_path), "--memory", "0.1").splitlines()
    assert lines[10].split()[-2:] == ["none", "-"]
    assert "too large for this machine" in lines[-1]


@pytest.mark.faults("commands")
def test_an_unlisted_architecture_is_served_unsplit_unless_it_is_recurrent(tmp_path: Path) -> None:
    settings, shapes = real_sizes.attention(256, 2, 2, 128)
    settings |= {"feed_forward_length": 256, "attention.layer_norm_epsilon": 1e-5}
    shapes |= real_sizes.mlp(256, 256) | real_sizes.norms(256, "attn", "ffn")
    unlisted = real_sizes.write_header(tmp_path / "xverse.gguf", "xverse", 99, settings, [shapes] * 2)
    unknown = real_sizes.write_header(tmp_path / "new.gguf", "newcomer", 99, settings, [shapes] * 2)
    with pytest.raises(UnsupportedModel, match=r"cannot load layers 0:2 of .*unknown model architecture: 'newcomer'"):
        plan(unknown)
    assert "untested: xverse is served unsplit" in plan(unlisted)
    recurrent = real_sizes.write_header(tmp_path / "k3.gguf", "kimi-k3", 99, settings | {"kda.head_dim": 16}, [shapes] * 2)
    with pytest.raises(UnsupportedModel, match="kimi-k3 keeps a recurrent state"):
        plan(recurrent)


def test_safetensors_models_are_planned_too(target: TinyModel) -> None:
    assert "yes, on PyTorch" in plan(target)
    with pytest.raises(UsageError, match=r"--cpu-moe needs llama\.cpp"):
        plan(target, "--cpu-moe")


@pytest.mark.faults("commands")
def test_a_hub_model_is_not_downloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dsd_engine.weights.hub.remote_file.SMALL_GAP", 64)
    monkeypatch.setattr("dsd_engine.weights.gguf.format.INITIAL_READ_BYTES", 1024)
    settings, shapes = real_sizes.attention(2048, 16, 2, 128)
    settings["feed_forward_length"] = 256
    shapes |= real_sizes.mlp(2048, 256) | real_sizes.norms(2048, "attn", "ffn")
    (tmp_path / "repository").mkdir()
    path = real_sizes.write_header(tmp_path / "repository" / "small-Q4_K_M.gguf", "llama", 99, settings, [shapes] * 2)
    with serving(path.parent, tmp_path / "home", monkeypatch) as hub:
        assert estimates(REPOSITORY)[4096]["machines"] == 1
    ranges = [map(int, each.removeprefix("bytes=").split("-")) for each in hub.ranges]
    weights = sum(tensor.nbytes for tensor in read_header(LocalFile.open(path)).tensors.values())
    assert 0 < sum(last + 1 - first for first, last in ranges) < weights / 20, "the header, and samples for the fingerprint"


@pytest.mark.faults("commands")
def test_formats_and_default_sampling_are_reported(target: TinyModel, tmp_path: Path) -> None:
    model = shutil.copytree(str(target), tmp_path / "model")
    (model / "generation_config.json").write_text("{}")
    (model / "chat_template.jinja").write_text("{{ tools }}{% for m in messages %}({{ m.reasoning_content }}){% endfor %}")
    chat, tools, images, sampling = plan(f"{model}:F32").splitlines()[2:6]
    assert chat == "chat        not understood: its reasoning tags are unknown, so any reasoning stays in the content"
    assert tools.startswith("tools       not understood: its call format is unknown")
    assert images.startswith("images      no: ")
    assert sampling == "sampling    temperature 0.6, top-k 20, top-p 0.95 (published for Qwen3)"
    (model / "chat_template.jinja").write_text("{% for m in messages %}{{ m.content }}{% endfor %}")
    report = json.loads(plan(model, "--json"))
    assert (report["chat"]["understood"], report["tools"]["understood"]) == (True, None)
    assert report["sampling"].startswith("greedy")
