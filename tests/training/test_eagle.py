"""The EAGLE-3 head's training data and loss. tests/faults/test_trained_head.py compares the head with llama.cpp."""

from random import Random

import pytest
import torch

from dsd_engine.weights.toy_model import TARGET
from dsd_engine.weights.toy_model.word_problems import DataSplit, draw
from testbed.training.continuations import continuations
from testbed.training.eagle.head import EagleHead
from testbed.training.eagle.traces import TAPS, generate_traces, load_traces, save_traces
from testbed.training.learner import Learner
from testbed.training.shapes import load_model
from testbed.training.vocabulary import END_ID, load_tokenizer

SOLVED = draw(Random(0), DataSplit.TRAIN, 2)
TEXTS = [f"{SOLVED.prompt} {SOLVED.solution[:-1]}", "Question: Tom has", "def add(a, b):"]
PROMPTS = [load_tokenizer(TARGET).encode(text).ids for text in TEXTS]


@pytest.fixture(scope="module")
def model(quiet):
    return load_model(TARGET)


@pytest.fixture(scope="module")
def traces(model, tmp_path_factory):
    path = tmp_path_factory.mktemp("eagle") / "traces.safetensors"
    save_traces(generate_traces(model, PROMPTS, 8), path)
    return load_traces(path)


def test_traces_hold_the_tokens_and_states_of_transformers(model, traces):
    assert len(traces[0].outputs) < len(traces[1].outputs) == 8
    for prompt, trace, completion in zip(PROMPTS, traces, continuations(model, PROMPTS, 8), strict=True):
        assert trace.tokens.tolist() == prompt + [token for token in completion if token != END_ID]
        states = model(trace.tokens[None], output_hidden_states=True).hidden_states
        assert torch.allclose(trace.taps.float(), torch.cat([states[layer][0] for layer in TAPS], -1), 0.01, 0.001)
        assert torch.allclose(trace.outputs.float(), states[-1][0, len(prompt) :], 0.01, 0.001)


def test_a_draft_sees_no_state_of_the_target_after_its_start(model, traces):
    head, trace = EagleHead(model, traces), traces[1]
    blind = trace._replace(taps=trace.taps.clone())
    blind.taps[len(PROMPTS[1]) :] = 0
    for logits, without in zip(head.draft_logits(trace, 3), head.draft_logits(blind, 3), strict=True):
        assert torch.equal(logits[0], without[0])
        assert not torch.allclose(logits[1], without[1])


def test_training_lowers_the_loss(model, traces, tmp_path):
    torch.manual_seed(0)
    learner = Learner(EagleHead(model, traces), tmp_path / "head.safetensors", iter(range(9)).__next__)
    learner.muon.dtype = torch.float32
    learner.minimise(((learner.model.loss(traces[1]), 8) for _ in range(9)), minutes=2.5 / 60)
    assert learner.progress.losses[-1] < 0.9 * learner.progress.losses[0]
