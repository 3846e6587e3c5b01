"""A random DFlash head with a sliding window, whose KV cache is much smaller than its conversations."""

from contextlib import closing

import numpy as np

from dsd_engine.llama_cpp.ipc.bfloat16 import to_bfloat16
from dsd_engine.llama_cpp.ipc.draft_head import HeadInput
from dsd_engine.weights.gguf import draft_heads, span_files
from tests.engine.llama_cpp.heads.tiny_heads import BLOCK_TAPS, HeadedModel, block_head_for, tiny_target

CELLS, TOKENS = 1024, 1400


def drafts_of_two_sessions(model):
    """Return the head's logits while two sessions take turns. The first is swapped out after each."""
    head, random, found = model.whole.draft_head, np.random.default_rng(0), []
    width = len(BLOCK_TAPS) * model.head.file.tap_width
    for start in range(0, TOKENS, 200):
        for session in (100, 101, 100):
            taps = to_bfloat16(random.standard_normal((200, width), np.float32))
            head.extend(session, [HeadInput(start + row, each.tobytes(), 40) for row, each in enumerate(taps)])
            found.append(head.step([(session, None)])[0].values)
        head._ask("head release", closed=[], idle=[100])
    return np.array(found)


def test_a_head_whose_layers_all_slide_drafts_the_same_in_a_bounded_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(span_files, "root", lambda: tmp_path / "spans")
    target = tiny_target("qwen3", tmp_path, mtp_layers=0)
    sliding = {"attention.sliding_window": 100, "attention.sliding_window_pattern": np.array([True])}
    head = block_head_for(target, "dflash").changed(sliding)
    paths = target.write(tmp_path / "tiny.gguf"), head.write(tmp_path / "head.gguf")
    found = {}
    for least in (CELLS, 1 << 20):
        monkeypatch.setattr(draft_heads, "MIN_BOUNDED_CELLS", least)
        model = HeadedModel(*paths, deterministic=False)
        with closing(model.whole), closing(model.whole.reserve(2 * TOKENS)):
            found[model.head.file.cells] = drafts_of_two_sessions(model)
    assert found[0].std(axis=0).mean() > 0.3, "the drafts must depend on the cached tokens"
    np.testing.assert_allclose(found[CELLS], found[0], atol=0.05)
