"""`test_head.py` and `test_trimmed_steps.py` of `tests/engine/llama_cpp/heads/` with every kind of head."""

import os
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_engine.llama_cpp.ipc.bfloat16 import from_bfloat16
from dsd_engine.model.interface import Taps, compute_alone
from dsd_engine.weights.gguf.draft_heads import FINAL_TAP_ARCHITECTURES, MTP_ARCHITECTURES
from tests.engine.llama_cpp.heads.test_head import *  # noqa: F403
from tests.engine.llama_cpp.heads.test_trimmed_steps import (  # noqa: F401
    test_sessions_in_one_step_get_the_logits_of_their_own_steps,
    test_the_check_at_the_load_passes,
    test_trimmed_logits_equal_the_whole_ones_while_the_range_changes,
    trimmed,
)
from tests.engine.llama_cpp.heads.tiny_heads import (
    LAYERS,
    SPANS,
    TEXT,
    Gguf,
    HeadedModel,
    all_logits,
    chain_rows,
    eagle3_for,
    feed,
    headed_model,
    inputs_of,
    tiny_target,
)
from tests.faults.gguf.test_catch_up import WHOLE_CATCH_UP, drafts_in_rounds

pytestmark = pytest.mark.rotating

CASES = [
    *(f"mtp-{family}" for family in MTP_ARCHITECTURES),
    *(f"beside-{family}" for family in ("qwen35", "step35", "glm5-next", "deepseek4", "qwen4exp")),
    *(f"eagle3-{family}" for family in ("llama", "qwen3", "gpt-oss", "qwen35", "nemotron_h")),
    *("dflash-qwen3", "dflash-glm5-next", "dflash-gemma4", "dspark-qwen35", "dspark-deepseek4"),
]


@pytest.fixture(scope="module", params=CASES)
def headed(request, tmp_path_factory):
    with headed_model(request.param, tmp_path_factory.mktemp("headed")) as model:
        yield model


def test_a_catch_up_pass_that_stops_early_leaves_the_drafts_bit_for_bit(headed, tmp_path, monkeypatch):
    with closing(headed.whole.reserve(40)) as kv_cache:
        inputs = inputs_of(headed.whole, kv_cache, TEXT[:40])
    with closing(headed.runtime(head=True).load(SPANS[-1])) as shortened:
        (tmp_path / "sitecustomize.py").write_text(WHOLE_CATCH_UP)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
        with closing(headed.runtime(head=True).load(SPANS[-1])) as whole:
            np.testing.assert_array_equal(drafts_in_rounds(shortened, inputs), drafts_in_rounds(whole, inputs))


def test_an_eagle3_head_may_own_or_borrow_the_embedding_and_the_lm_head(tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_engine.weights.gguf.span_files.root", lambda: tmp_path / "spans")
    target = tiny_target("llama", tmp_path, mtp_layers=0)
    path, found = target.write(tmp_path / "tiny.gguf"), []
    for owned in ((), ("token_embd.weight", "output.weight")):
        tensors = {"d2t": None, "output.weight": None} | {name: target.tensors[name] for name in owned}
        model = HeadedModel(path, eagle3_for(target).changed(tensors=tensors).write(tmp_path / f"{len(owned)}.gguf"))
        with closing(model.whole), closing(model.runtime(head=True).load(SPANS[-1])) as last:
            memory = last.reserve(20)
            feed(last.draft_head, memory, inputs_of(model.whole, model.whole.reserve(20), TEXT[:20]))
            found.append(all_logits(last.draft_head, memory).tolist())
    assert found[0] == pytest.approx(found[1], abs=1e-4)


@pytest.mark.parametrize("family", sorted(set(FINAL_TAP_ARCHITECTURES) - {"deepseek4"}))
def test_the_last_tap_is_the_last_layers_output_before_the_final_norm_for_every_row(family, tmp_path):
    """The final norm and the LM head must turn the taps of a prefill, which asks for one row of logits, into all rows'."""
    with headed_model(f"eagle3-{family}", tmp_path) as model, closing(model.runtime().load(range(LAYERS))) as plain:
        layers, rows = model.whole.draft_head.layers, 40
        taps = compute_alone(model.whole, chain_rows(model.whole.reserve(rows), TEXT[:rows], Taps(layers))).taps
        expected = compute_alone(plain, replace(chain_rows(plain.reserve(rows), TEXT[:rows]), asked=range(rows))).scores
        assert (layers[-1], model.whole.draft_head.info.taps) == (LAYERS, layers[:-1])
    states, weights = from_bfloat16(taps.data).reshape(rows, len(layers), -1)[:, -1], Gguf.read(model.path).tensors
    magnitudes = np.sqrt((states**2).mean(axis=1, keepdims=True))
    logits = (states / magnitudes * weights["output_norm.weight"]) @ weights["output.weight"].T
    assert abs(logits - expected).max() < 0.02 * expected.std()
    assert magnitudes.min() > 2 * abs(weights["output_norm.weight"]).max()
