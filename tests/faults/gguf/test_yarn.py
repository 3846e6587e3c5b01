"""A YaRN that the owner adds gives the logits of llama.cpp's own, and never mixes with another scaling."""

import asyncio
import re
from contextlib import ExitStack, closing

import numpy as np
import pytest
from huggingface_hub import constants

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Output, TreeRows, compute_alone
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.format import encode, lay_out
from dsd_engine.weights.gguf.rope_scaling import FACTOR, ORIGINAL_LENGTH, TYPE, YARN_ARCHITECTURES
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf.tiny_models import write
from tests.releases import ROOT, node
from tests.swarm_client import swarm_client

ORIGINAL, TOKENS = 32, 100


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HOME", str(tmp_path / "hf"))
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))


def with_hyperparameters(source, path, changes):
    model = find_model(str(source))
    changed = {model.cutter.model.key(name): encode(value) for name, value in changes.items()}
    layout = lay_out({**model.weights.header.metadata, **changed}, model.weights.tensors)
    with path.open("wb") as file:
        file.write(layout.header)
        for name, tensor in layout.tensors.items():
            file.seek(tensor.start)
            file.writelines(model.weights.pieces(name))
        file.truncate(layout.nbytes)
    return path


def logits(name, *, is_split):
    model = find_model(name)
    runtime, count = GgufRuntime(PROCESSOR, model.shape, model.weights, model.cutter), model.shape.num_layers
    border = next(at for at in range(1, count) if model.cutter.allows(range(at)) and model.cutter.allows(range(at, count)))
    ids, output = np.arange(1, TOKENS + 1), Output(None, None)
    for layers in (range(border), range(border, count)) if is_split else (range(count),):
        with closing(runtime.load(layers)) as span, closing(span.reserve(TOKENS + 1)) as cache:
            asked = range(TOKENS - 16, TOKENS) if span.ends else ()
            output = compute_alone(span, TreeRows(cache, ids, ids - 1, ids - 1, (), ids * 7 % 90, output.hidden, asked))
    return output.scores


@pytest.mark.parametrize("architecture", YARN_ARCHITECTURES)
@pytest.mark.rotating
def test_split_layers_with_added_yarn_match_a_whole_file_that_states_it(tmp_path, architecture):
    plain = with_hyperparameters(write(architecture, tmp_path / "0.gguf"), tmp_path / "1.gguf", {"context_length": ORIGINAL})
    stated = with_hyperparameters(plain, tmp_path / "2.gguf", {TYPE: "yarn", FACTOR: 4.0, ORIGINAL_LENGTH: ORIGINAL})
    expected, unscaled = logits(str(stated), is_split=False), logits(str(plain), is_split=True)
    stored = sorted(span_files.root().rglob("*"))
    split = logits(f"{plain}+yarn=4", is_split=True)
    assert sorted(span_files.root().rglob("*")) == stored
    if find_model(str(plain)).cutter.is_recurrent:  # Spans chunk a recurrence otherwise, which rounds otherwise.
        np.testing.assert_array_equal(logits(f"{plain}+yarn=4", is_split=False), expected)
        assert abs(split - expected).max() < abs(unscaled - expected).max() / 10
        expected = logits(str(stated), is_split=True)
    np.testing.assert_array_equal(split, expected)
    assert abs(unscaled - expected).max() > 0.01


def test_a_public_swarm_passes_both_settings_on_but_no_template_to_a_client_that_names_its_model(tmp_path, monkeypatch, caplog):
    model, template = str(write("qwen3", tmp_path / "tiny.gguf", chat=True)), tmp_path / "own.jinja"
    template.write_text("{% for message in messages %}[{{ message.content }}]{% endfor %}")

    async def ask(address, name):
        async with swarm_client([address], name, data_dir=tmp_path / "client", drafter="none") as client:
            prompt = client.target.tokenizer.apply_chat_template([{"role": "user", "content": "tide"}])
            result = await client.generate(list(range(40, 100)) * 10, max_new_tokens=2)
            return prompt, client.target.shape.max_positions, len(result.token_ids)

    with ExitStack() as nodes:
        options = "--model", model, "--layers", "0:2", "--yarn", "2", "--chat-template", str(template)
        seed = nodes.enter_context(node(ROOT, tmp_path / "0", *options))
        for place, options in enumerate([("--model", model, "--layers", "2:4"), ("--layers", "4:5")], start=1):
            monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / f"data-{place}"))
            nodes.enter_context(node(ROOT, tmp_path / str(place), *options, "--join", seed))
        with pytest.raises(DsdError, match="--chat-template"):
            asyncio.run(ask(seed, model))
        for name in (None, re.findall(r"if you trust them, name (\S+)", caplog.text)[0]):
            monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / f"data-of-client-{bool(name)}"))
            assert asyncio.run(ask(seed, name)) == ("[tide]", 1024, 2)
