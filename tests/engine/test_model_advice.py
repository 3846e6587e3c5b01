"""Each refusal of a checkpoint names commands, and each of those serves a model. The hub on loopback has tiny stand-ins."""

import json
import re
import shlex
import shutil
import subprocess
import sys

import numpy as np
import pytest

from dsd_core.errors import DsdError, ModelNotFound, UsageError
from dsd_core.system.install_command import torch_install_command
from dsd_engine.loader.find import find_model
from dsd_engine.model import torch_support
from dsd_engine.model_advice import catalogue_name
from dsd_engine.weights.gguf.families import ANOTHER_HYBRID
from dsd_engine.weights.hub.catalogue import CATALOGUE
from dsd_launcher.__main__ import cli as launcher_cli
from dsd_node.cut_check import run_spans
from testbed.processes import spawn
from tests.conftest import build_model, save
from tests.engine.weights.gguf.hub import serving
from tests.engine.weights.gguf.small_model import write_model

slow = pytest.mark.faults("gguf")
INSTALL = "install PyTorch"
HYBRID = {"model_type": "qwen3_next"}


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """A hub on which each GGUF repository of the catalogue holds a tiny model."""
    (files := tmp_path / "gguf").mkdir()
    for quantisation in ("Q4_K_M", "MXFP4"):
        write_model(files / f"small-{quantisation}.gguf")
    with serving(files, tmp_path / "home", monkeypatch) as hub:
        hub.repositories = {entry.hub_name.partition(":")[0]: files for entry in CATALOGUE.values()}
        yield hub


@pytest.fixture
def publish(hub, quiet, tokenizer, tmp_path):
    """Put a tiny checkpoint on the hub, with changes to its config.json."""

    def publish(repository, family="llama", **changes):
        model = build_model(family, len(tokenizer), hidden_size=64, intermediate_size=96, head_dim=16)
        directory = hub.repositories[repository] = save(model, tokenizer, tmp_path / repository).directory
        config = directory / "config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | changes))
        return directory

    return publish


def refusal_of(name):
    with pytest.raises(DsdError) as raised:
        find_model(name)
    assert "\n" not in str(raised.value)
    return raised.value


def follow(advice, install_torch=lambda: None):
    """Run each command and model that the advice names, in order, and return what they have done."""
    done = []
    for command in re.findall(r"(?:`|run: )([^`]+)(?:`|$)", advice):
        if command == torch_install_command():
            install_torch()
            done.append(INSTALL)
        elif command.startswith("dsd "):
            _, action, *arguments = shlex.split(command)
            launcher_cli.commands[action].make_context(action, arguments)
            done.append(command)
        else:
            [name] = shlex.split(command)
            model = find_model(name)
            assert np.isfinite(run_spans(model.runtime("cpu"), [range(model.shape.num_layers)])).all()
            done.append(name)
    return done


@slow
@pytest.mark.parametrize("suffix", ["", ":Q8_0", ":Q4_K_M"])
@pytest.mark.parametrize(
    ("repository", "changes", "expected"),
    [
        ("Qwen/Qwen3.8-27B", HYBRID, "qwen3.8-27b"),
        ("Qwen/Qwen3-8B-AWQ", {"quantization_config": {"quant_method": "awq"}}, "qwen3-8b"),
        ("acme/Qwen3-8B-GPTQ-Int4", {"quantization_config": {"quant_method": "gptq"}}, "qwen3-8b"),
        ("Qwen/Qwen3.8-27B-FP8", HYBRID | {"quantization_config": {"quant_method": "fp8"}}, "qwen3.8-27b"),
        ("acme/Llama-3.1-8B-Instruct-bnb-4bit", {"quantization_config": {"quant_method": "bitsandbytes"}}, "llama3.1-8b"),
        ("openai/gpt-oss-20b", {"model_type": "gpt_oss", "quantization_config": {"quant_method": "mxfp4"}}, "gpt-oss-20b"),
        ("acme/Kelp-7B", {"model_type": "kelp"}, "dsd models"),
        ("acme/Kelp-7B-AWQ", {"quantization_config": {"quant_method": "awq"}}, "dsd models"),
    ],
)
def test_a_checkpoint_that_no_backend_opens_is_sent_to_the_catalogue(publish, repository, changes, expected, suffix):
    publish(repository, **changes)
    refusal = refusal_of(repository + suffix)
    assert follow(refusal.remedy) == [expected]
    assert refusal.code == ("model_not_found" if suffix == ":Q4_K_M" else "unsupported_model")


@slow
@pytest.mark.parametrize("suffix", [":Q8_0", ":Q4_K_M"])
def test_a_checkpoint_that_cannot_be_converted_is_sent_to_pytorch(publish, suffix):
    directory = publish("acme/Kelp 7B", "mistral")
    assert follow(refusal_of(f"{directory}{suffix}").remedy) == [str(directory)]


@slow
def test_a_checkpoint_that_pytorch_refuses_is_sent_to_the_conversion(publish):
    publish("acme/Kelp", "granitemoe")
    assert follow(refusal_of("acme/Kelp").remedy) == ["acme/Kelp:Q8_0"]


@slow
@pytest.mark.parametrize("suffix", ["", ":Q8_0"])
def test_a_checkpoint_that_attends_to_later_tokens_is_sent_to_neither_backend(publish, suffix):
    publish("acme/Kelp", is_causal=False)
    assert follow(refusal_of(f"acme/Kelp{suffix}").remedy) == ["dsd models"]


@slow
@pytest.mark.parametrize(
    ("name", "family", "expected"),
    [
        ("Qwen/Qwen3-8B", "qwen3", ["qwen3-8b", "Qwen/Qwen3-8B:Q8_0", INSTALL]),
        ("Qwen/Qwen3-Coder-30B-A3B-Instruct", "mistral", ["qwen3-coder-30b", INSTALL]),
        ("acme/Kelp", "mistral", [INSTALL]),
        ("acme/Kelp:Q8_0", "mistral", [INSTALL, "acme/Kelp"]),
    ],
)
def test_without_pytorch_only_a_conversion_that_works_is_advised(publish, monkeypatch, name, family, expected):
    publish(name.partition(":")[0], family)
    with monkeypatch.context() as light:
        light.setattr(torch_support, "find_spec", lambda name: None)
        assert follow(refusal_of(name).remedy, install_torch=light.undo) == expected
    assert find_model(name.partition(":")[0]).architecture == family


@slow
@pytest.mark.parametrize(
    ("family", "expected"), [("llama", "acme/Kelp:Q8_0"), ("mistral", "dsd models"), ("", "dsd-embedded:Q8_0")]
)
def test_an_option_of_llama_cpp_names_a_conversion_only_if_there_is_one(publish, family, expected):
    if family:
        publish("acme/Kelp", family)
    with pytest.raises(UsageError, match=r"--deterministic needs llama\.cpp; leave it out") as raised:
        find_model("acme/Kelp" if family else "dsd-embedded").runtime("cpu").deterministic()
    assert follow(raised.value.remedy) == [expected]


@slow
def test_a_node_prints_one_line_whose_model_starts_a_node(publish):
    directory = str(publish("acme/Kelp", "granitemoe"))
    options = ["--listen", "127.0.0.1:0", "--no-lan", "--no-port-mapping", "--json"]
    program = [sys.executable, "-m", "dsd_node"]
    refused = subprocess.run([*program, "start", "--model", directory, *options], capture_output=True, text=True, timeout=120)
    [line] = refused.stderr.splitlines()
    [model] = re.findall("`(.*?)`", line)
    with spawn([*program, "start", "--model", *shlex.split(model), *options], stdout=subprocess.PIPE, text=True) as node:
        assert (refused.returncode, json.loads(node.stdout.readline())["event"]) == (7, "ready")


@slow
def test_a_hybrid_that_llama_cpp_cannot_serve_is_sent_to_one_that_it_can(hub):
    assert follow(ANOTHER_HYBRID) == ["qwen3.5-9b"]


def test_a_convertible_checkpoint_keeps_the_list_of_quantisations(target):
    refusal = refusal_of(f"{target}:Q4_K_M")
    assert (isinstance(refusal, ModelNotFound), "can be quantised to Q8_0" in refusal.remedy) == (True, True)


def test_the_advice_names_no_command_since_it_reaches_the_users_of_several(target, tmp_path):
    directory = shutil.copytree(target.directory, tmp_path / "Qwen3.8-27B")
    (directory / "config.json").write_text(json.dumps(HYBRID))
    message = str(refusal_of(str(directory)))
    assert re.findall("`(.*?)`", message) == ["qwen3.8-27b"]


@pytest.mark.parametrize(
    ("checkpoint", "expected"),
    [
        ("openai/gpt-oss-120b", "gpt-oss-120b"),
        ("google/gemma-4-26B-A4B-it", "gemma4-26b"),
        ("deepseek-ai/DeepSeek-V4-Flash", "deepseek-v4-flash"),
        ("Qwen/Qwen3.5-122B-A10B-FP8", "qwen3.5-122b"),
        ("nvidia/NVIDIA-Nemotron-3-Super-120B-A12B-BF16", "nemotron3-super"),
        ("/data/models--Qwen--Qwen3.8-27B/snapshots/0123", "qwen3.8-27b"),
        ("Qwen/Qwen3.5-2B", ""),
        ("MiniMaxAI/MiniMax-M3.1", ""),
    ],
)
def test_a_checkpoint_is_matched_to_the_catalogue_by_whole_words(checkpoint, expected):
    assert catalogue_name(checkpoint) == expected


def test_no_model_of_the_catalogue_is_taken_for_another():
    assert [catalogue_name(entry.hub_name) for entry in CATALOGUE.values()] == list(CATALOGUE)
