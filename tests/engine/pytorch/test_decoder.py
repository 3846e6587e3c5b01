"""A decoder for a span of layers: its modules, and the memory needed to load it."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from torch import nn
from tqdm.auto import tqdm
from transformers.utils import logging

from dsd_engine.pytorch.decoder import OtherLayer, load_decoder
from tests.engine.pytorch.conftest import LAYERS, MakeTiny, Tiny

CPU = torch.device("cpu")

LOADING = """
import json, pathlib, sys
from dsd_engine.pytorch.model import resolve
from dsd_engine.pytorch.span import Span

def status(line):
    return int(pathlib.Path("/proc/self/status").read_text().split(line + ":")[1].split()[0]) * 1024

small, large = map(resolve, sys.argv[1:])
Span.load(small, range(1, 2), device="cpu")  # so that everything is imported
before = status("VmRSS")
span = Span.load(large, range(1, 3), device="cpu", dtype="fp32")
print(json.dumps({"weights": span.weight_bytes, "resident": status("VmRSS") - before, "peak": status("VmHWM") - before}))
"""


@pytest.mark.faults("core")
def test_a_middle_span_has_neither_embedding_nor_norm_nor_head(llama: Tiny) -> None:
    decoder = load_decoder(llama.source, range(1, 3), torch.float32, CPU, None)
    assert isinstance(decoder.base.embed_tokens, nn.Identity)
    assert isinstance(decoder.base.norm, nn.Identity)
    assert [isinstance(layer, OtherLayer) for layer in decoder.base.layers] == [True, False, False, True]
    assert decoder.head is None


@pytest.mark.sampled("core")
def test_buffers_are_those_of_the_whole_model(tiny: Tiny) -> None:
    """Buffers are not in the checkpoint: rotary frequencies, and the embedding scale of some families."""
    decoder = load_decoder(tiny.source, range(LAYERS), torch.float32, CPU, None)
    expected = dict(tiny.model.base_model.named_buffers())
    buffers = {name.replace("mlp.mlp.", "mlp."): buffer for name, buffer in decoder.base.named_buffers()}
    assert buffers.keys() == expected.keys()
    assert all(torch.equal(buffers[name], expected[name]) for name in expected)


def test_loading_prints_nothing_and_restores_the_settings_of_transformers(llama: Tiny, capfd, monkeypatch) -> None:
    monkeypatch.setattr(logging, "_tqdm_active", True)
    verbosity, environment = logging.get_verbosity(), dict(os.environ)
    logging.set_verbosity_info()
    load_decoder(llama.source, range(1), torch.float32, CPU, None)
    after = logging.get_verbosity()
    logging.set_verbosity(verbosity)
    assert (after, dict(os.environ), logging.set_tqdm_hook(None)) == (logging.INFO, environment, None)
    assert capfd.readouterr() == ("", "")


def test_loading_does_not_wait_for_the_lock_of_another_progress_bar(llama: Tiny, monkeypatch) -> None:
    monkeypatch.setattr(logging, "_tqdm_active", True)
    with ThreadPoolExecutor(1) as pool, tqdm.get_lock():
        loading = pool.submit(load_decoder, llama.source, range(1), torch.float32, CPU, None)
        assert loading.result(timeout=60).head is None


def test_an_error_of_the_progress_callback_ends_the_load(llama: Tiny) -> None:
    calls = []

    def give_up(loaded: int, total: int) -> None:
        calls.append(loaded)
        raise TimeoutError

    with pytest.raises(TimeoutError):
        load_decoder(llama.source, range(LAYERS), torch.float32, CPU, give_up)
    assert len(calls) == 1


@pytest.mark.sampled("core")
def test_parameters_are_those_of_the_whole_model(tiny: Tiny) -> None:
    decoder = load_decoder(tiny.source, range(LAYERS), torch.float32, CPU, None)
    expected = dict(tiny.model.base_model.named_parameters())
    # The last MLP has ours around it (`SelectedRowsMlp`).
    parameters = {name.replace("mlp.mlp.", "mlp."): each for name, each in decoder.base.named_parameters()}
    assert parameters.keys() == expected.keys()
    assert all(torch.equal(parameters[name], expected[name]) for name in expected)
    assert not any(parameter.requires_grad for parameter in parameters.values())


@pytest.mark.faults("core")
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="the system does not tell resident memory")
def test_loading_needs_little_more_memory_than_the_spans_weights(llama: Tiny, make_tiny: MakeTiny) -> None:
    shape = {"hidden_size": 1024, "intermediate_size": 3072, "num_attention_heads": 8, "num_key_value_heads": 8}
    large = make_tiny("llama", **shape, head_dim=128, dtype=torch.bfloat16)
    command = [sys.executable, "-c", LOADING, str(llama.directory), str(large.directory)]
    memory = json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout)
    assert memory["weights"] > 100e6
    matrix, libraries = 1024 * 3072 * 4, 32e6  # what libraries of mathematics keep once they have multiplied
    assert memory["resident"] < memory["weights"] + libraries
    assert memory["peak"] < memory["weights"] + libraries + 2 * matrix  # one is tried in another layout
