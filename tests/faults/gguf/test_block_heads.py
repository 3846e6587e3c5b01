"""DFlash, DFlash 2 and DSpark heads on llama.cpp, against a reference in numpy."""

from contextlib import closing

import numpy as np
import pytest

from dsd_engine.llama_cpp.head_source import find_head
from dsd_engine.llama_cpp.ipc.bfloat16 import from_bfloat16
from tests.engine.llama_cpp.heads.tiny_heads import (
    BLOCK,
    BLOCK_TAPS,
    MASK,
    TEXT,
    Gguf,
    all_logits,
    feed,
    headed_model,
    inputs_of,
    next_logits,
)

PROMPT = TEXT[:20]
TOLERANCE = 0.05
"""The tolerance of logits that spread by about 4. The head's KV cache has 16 bits."""


@pytest.fixture
def headed(request, tmp_path):
    with headed_model(f"{request.param}-qwen3", tmp_path) as model, closing(model.whole.reserve(len(PROMPT))) as memory:
        model.inputs = inputs_of(model.whole, memory, PROMPT)
        model.weights = {**Gguf.read(model.path).tensors, **Gguf.read(model.head_path).tensors}

        def first_logits(mask=None):
            feed(model.whole.draft_head, memory, model.inputs)
            return next_logits(model.whole.draft_head, memory, None, mask)

        model.first_logits, model.memory = first_logits, memory
        yield model


def norm(states):
    return states / np.sqrt((states**2).mean(axis=-1, keepdims=True) + 1e-5)


def rotated(heads):
    """Apply RoPE to [positions, heads, 24]."""
    angles = np.arange(len(heads))[:, None, None] * 10000.0 ** (-np.arange(12) / 12)
    turned = (heads[..., :12] + 1j * heads[..., 12:]) * np.exp(1j * angles)
    return np.concatenate((turned.real, turned.imag), axis=-1)


def reference_logits(headed):
    """Return the logits [BLOCK, vocabulary] of a block that attends to the tapped prompt and to all of itself."""

    def times(name, states):
        return states @ headed.weights[f"{name}.weight"].T

    tapped = from_bfloat16(b"".join(row.taps for row in headed.inputs)).reshape(len(headed.inputs), len(BLOCK_TAPS), -1)
    context = norm(times("fc", tapped[:, [layer - 1 for layer in BLOCK_TAPS]].reshape(len(tapped), -1)))
    block = headed.weights["token_embd.weight"][[PROMPT[-1], *[MASK] * (BLOCK - 1)]]
    rows = np.vstack((context, norm(block)))
    queries, keys, values = (times(f"blk.0.attn_{part}", rows).reshape(len(rows), -1, 24) for part in "qkv")
    scores = np.einsum("qhd,khd->hqk", rotated(norm(queries))[-BLOCK:], rotated(norm(keys)).repeat(2, axis=1)) / 24**0.5
    shares = np.exp(scores) / np.exp(scores).sum(axis=-1, keepdims=True)
    block = block + times("blk.0.attn_output", np.einsum("hqk,khd->qhd", shares, values.repeat(2, axis=1)).reshape(BLOCK, -1))
    gate = times("blk.0.ffn_gate", norm(block))
    block = block + times("blk.0.ffn_down", gate / (1 + np.exp(-gate)) * times("blk.0.ffn_up", norm(block)))
    return times("output", norm(block))


@pytest.mark.parametrize("headed", ["dflash"], indirect=True)
def test_dflash_drafts_the_masked_rows_of_its_block(headed):
    head, found = headed.whole.draft_head, [headed.first_logits().values]
    found += [all_logits(head, headed.memory, 51) for _ in range(BLOCK - 2)]
    assert np.array(found) == pytest.approx(reference_logits(headed)[1:], abs=TOLERANCE)
    assert all_logits(head, headed.memory, 51) is None
    assert find_head(None, headed.source, headed.source.cutter).file == headed.head.file


@pytest.mark.parametrize("headed", ["dspark"], indirect=True)
def test_dspark_follows_its_likeliest_tokens_and_stops_after_another(headed):
    head, previous, found = headed.whole.draft_head, PROMPT[-1], headed.first_logits().values
    for logits in reference_logits(headed):
        bias = headed.weights["markov_w2.weight"] @ headed.weights["markov_w1.weight"][previous]
        assert found == pytest.approx(logits + bias, abs=TOLERANCE)
        previous = int(found.argmax())
        found = all_logits(head, headed.memory, previous)
    assert found is None
    assert all_logits(head, headed.memory, int(headed.first_logits().values.argmin())) is None


@pytest.mark.parametrize("headed", ["dflash2"], indirect=True)
def test_dflash_2_scores_the_same_candidates_by_the_draft_before(headed):
    head, before = headed.whole.draft_head, headed.first_logits().tokens
    following = []
    for draft in before:
        headed.first_logits()
        following.append(next_logits(head, headed.memory, int(draft), None))
    assert [each.tokens.tolist() for each in following] == [following[0].tokens.tolist()] * 4
    # Each score is a logit plus successor · (predecessor * gate), with one gate for the position.
    successors = headed.weights["selector_successor.weight"][following[0].tokens]
    predecessors = headed.weights["selector_predecessor.weight"][before]
    pairs = ((predecessors[1:] - predecessors[0])[:, None] * successors).reshape(12, 8)
    differences = np.concatenate([each.values - following[0].values for each in following[1:]])
    assert differences.std() > 0.1
    assert pairs @ np.linalg.lstsq(pairs, differences, rcond=None)[0] == pytest.approx(differences, abs=1e-3)


@pytest.mark.parametrize("headed", ["dflash", "dflash2"], indirect=True)
def test_a_grammar_masks_every_position_of_a_block(headed):
    even = np.packbits(np.arange(260) % 2 == 0, bitorder="little")
    first = headed.first_logits(even)
    second = next_logits(headed.whole.draft_head, headed.memory, int(first.tokens[0]), even)
    assert second.tokens.size
    assert not (np.concatenate((first.tokens, second.tokens)) % 2).any()
