"""A head beside the last span, on llama.cpp itself. `tests/faults/gguf/test_head_families.py` runs this on every family."""

from contextlib import ExitStack, closing

import numpy as np
import pytest

from dsd_core.errors import PeerLost
from dsd_engine.llama_cpp.ipc.bfloat16 import MAX_TAP_MAGNITUDE, from_bfloat16, to_bfloat16
from dsd_engine.llama_cpp.ipc.draft_head import SEQUENCES
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_CELLS
from dsd_engine.model.interface import Taps, compute_alone
from tests.engine.llama_cpp.heads.tiny_heads import (
    SPANS,
    TEXT,
    Gguf,
    HeadedModel,
    all_logits,
    chain_rows,
    feed,
    headed_model,
    inputs_of,
)

TOLERANCE = 0.05
"""The tolerance of logits that spread by about 4. A head's KV cache has 16 bits, and its kernels depend on the batch size."""


@pytest.fixture(scope="module")
def headed(tmp_path_factory):
    with headed_model("mtp-qwen35", tmp_path_factory.mktemp("headed")) as model:
        yield model


@pytest.fixture
def session(headed):
    """Opens sessions on the unsplit model whose head has read a text."""
    with ExitStack() as stack:

        def open_session(text):
            memory = stack.enter_context(closing(headed.whole.reserve(len(text))))
            inputs = inputs_of(headed.whole, memory, text)
            feed(headed.whole.draft_head, memory, inputs)
            return memory, inputs

        yield open_session


def distance(logits, expected):
    known = np.isfinite(expected)
    assert (np.isfinite(logits) == known).all()
    return abs(logits[known] - expected[known]).max()


@pytest.mark.faults("gguf")
@pytest.mark.every_case
def test_split_spans_give_the_unsplit_models_taps_and_taps_do_not_change_logits(headed):
    def through(spans, layers):
        hidden, taps = None, Taps(layers) if layers else None
        for span in spans:
            with closing(span.reserve(40)) as memory:
                output = compute_alone(span, chain_rows(memory, TEXT[:40], taps, hidden))
            hidden, taps = output.hidden, taps and Taps(layers, output.taps)
        return output

    layers = headed.whole.draft_head.layers
    with ExitStack() as stack:
        *earlier, headless = (stack.enter_context(closing(headed.runtime().load(span))) for span in SPANS)
        last = stack.enter_context(closing(headed.runtime(head=True).load(SPANS[-1])))
        split, untapped = through([*earlier, last], layers), through([*earlier, last], ())
        plain = through([*earlier, headless], ())
        with closing(last.reserve(40)) as memory, closing(headed.whole.reserve(40)) as other:
            feed(last.draft_head, memory, inputs_of(headed.whole, other, TEXT[:40]))
            assert distance(all_logits(last.draft_head, memory), headed.head_logits(TEXT[:40])[0]) == 0
    assert split.taps == through([headed.whole], layers).taps
    assert from_bfloat16(split.taps.data).reshape(40, len(layers), -1).any(axis=2).all()
    assert untapped.taps is None
    assert split.scores.tobytes() == untapped.scores.tobytes()
    # With an MTP layer the last layer is computed for all rows, which changes the rounding unless it is batch-invariant.
    assert distance(split.scores, plain.scores) <= (0 if headed.source.cutter.family.can_be_deterministic else 1e-4)


def test_the_logits_depend_on_the_earlier_inputs(headed):
    """Otherwise the other tests would prove nothing about the head's KV cache."""
    assert distance(headed.head_logits(TEXT[:40], skipped=37)[0], headed.head_logits(TEXT[:40])[0]) > 8 * TOLERANCE


def test_head_inputs_can_be_added_in_any_chunks_and_overwritten(headed, session):
    head, rows = headed.whole.draft_head, headed.head.file.pass_rows
    length = 2 * rows + 10
    (memory, inputs), (_, others) = session(TEXT[:length]), session(TEXT[300 : 300 + length])
    feed(head, memory, others[5:])
    for start, stop in ((5, 6), (6, 9), (9, rows + 9), (rows + 9, length - 1)):
        feed(head, memory, inputs[start:stop])
        drafts = headed.best_drafts(TEXT[: stop + 1], 2) if headed.head.file.block else (51, 53)
        drafted = [all_logits(head, memory, draft) for draft in (None, *drafts)]  # the next inputs overwrite these steps
        assert distance(np.array(drafted), headed.head_logits(TEXT[: stop + 1], drafts)) < TOLERANCE


def test_another_session_leaves_the_cells_behind_a_sliding_window_alone(headed, session):
    head, length = headed.whole.draft_head, headed.head.file.pass_rows - 1
    (early, _), (memory, inputs), (late, _) = session(TEXT[:4]), session(TEXT[9 : 9 + length]), session(TEXT[:length])
    for each in (early, memory):
        all_logits(head, each)
    early.close()  # llama.cpp now searches for cells from the start.
    head.release_unused()
    all_logits(head, late)
    feed(head, memory, inputs[10:11])
    assert distance(all_logits(head, memory), headed.head_logits(TEXT[9:21])[0]) < TOLERANCE


def test_logits_survive_swapping_when_sessions_outnumber_sequences(headed, session):
    head, texts = headed.whole.draft_head, [TEXT[start : start + 8] for start in range(SEQUENCES + 2)]
    sessions = [session(text) for text in texts]
    expected = [all_logits(head, memory) for memory, _ in sessions]
    for (memory, inputs), logits in zip(sessions, expected, strict=True):
        feed(head, memory, inputs[-1:])
        assert distance(all_logits(head, memory), logits) < TOLERANCE


def test_the_state_survives_a_resize_of_the_kv_cache_and_can_be_copied(headed, session):
    head, (memory, inputs) = headed.whole.draft_head, session(TEXT[:20])
    expected = all_logits(head, memory)
    for is_resized in (False, True):  # a resize swaps the head's cells out
        with closing(headed.whole.reserve(2 * INITIAL_CELLS if is_resized else 20)) as copied:
            head.copy(memory, copied, 17)
            for each in (copied, memory):
                feed(head, each, inputs[17:])
                assert distance(all_logits(head, each), expected) < TOLERANCE
            assert head.nbytes(copied) == head.nbytes(memory) == 19 * headed.head.file.position_bytes
        assert head.nbytes(copied) == 0


def test_sessions_that_share_cells_continue_independently(headed, session):
    head, other_text = headed.whole.draft_head, [*TEXT[:18], *TEXT[200:222]]
    (memory, inputs), (_, other_inputs) = session(TEXT[:40]), session(other_text)
    expected = all_logits(head, memory)
    with closing(headed.whole.reserve(40)) as copied:
        head.copy(memory, copied, 17)
        feed(head, copied, other_inputs[17:])
        assert distance(all_logits(head, copied), headed.head_logits(other_text)[0]) < TOLERANCE
        feed(head, memory, inputs[-1:])
        assert distance(all_logits(head, memory), expected) < TOLERANCE


def test_arbitrary_tap_bits_do_not_affect_other_sessions(headed, session):
    head, random = headed.whole.draft_head, np.random.default_rng(0)
    (memory, inputs), (victim, its_inputs) = session(TEXT[:20]), session(TEXT[20:40])
    expected, nbytes = all_logits(head, victim), len(inputs[0].taps)
    for bits in (b"\xff\xff", b"\x80\x7f", b"\x7f\x7f", b"\0\0", None):  # NaN, infinity, the largest number, zero
        feed(head, memory, [row._replace(taps=bits * (nbytes // 2) if bits else random.bytes(nbytes)) for row in inputs])
        logits = all_logits(head, memory)
        assert logits is None or np.isfinite(logits.max())
        feed(head, victim, its_inputs[-1:])
        assert distance(all_logits(head, victim), expected) < TOLERANCE


@pytest.mark.faults("gguf")
def test_the_head_is_reloaded_when_the_worker_restarts(headed, session):
    expected, (memory, _) = headed.head_logits(TEXT[:20]), session(TEXT[:20])
    headed.whole.context.worker._process.kill()
    with pytest.raises(PeerLost):
        all_logits(headed.whole.draft_head, memory)
    assert memory.closed
    assert distance(headed.head_logits(TEXT[:20]), expected) == 0


@pytest.mark.faults("gguf")
def test_a_session_can_be_closed_after_its_worker_has_died_unnoticed(headed, session):
    (closed, _), (other, _) = session(TEXT[:20]), session(TEXT[20:40])
    headed.whole.context.worker.end("the test kills it")
    closed.close()
    assert other.closed


@pytest.mark.every_case
def test_mtp_logits_match_a_numpy_reference(headed, tmp_path):
    """With its attention and feed-forward weights zeroed, the MTP layer of Qwen is simple enough to compute in numpy."""
    if (headed.head.file.kind, headed.source.cutter.model.architecture) != ("mtp", "qwen35"):
        pytest.skip("not applicable: the families order their norms differently")
    weights = {**Gguf.read(headed.path).tensors, **Gguf.read(headed.head_path).tensors}
    silenced = {name: 0 * weights[name] for name in ("blk.6.attn_output.weight", "blk.6.ffn_down.weight")}
    model = HeadedModel(headed.path, Gguf.read(headed.head_path).changed(tensors=silenced).write(tmp_path / "head.gguf"))

    def norm(state, name):
        return state / np.sqrt((state**2).mean()) * weights[f"blk.6.nextn.{name}.weight"]

    with closing(model.whole), closing(model.whole.reserve(10)) as memory:
        target = compute_alone(model.whole, chain_rows(memory, TEXT[:10], Taps((6,))))
        drafted = model.head_logits(TEXT[:11], [70])
    state = from_bfloat16(target.taps.only([9]).data)
    assert distance(weights["output.weight"] @ state, target.scores[0]) < TOLERANCE
    for token, logits in zip((TEXT[10], 70), drafted, strict=True):
        joined = np.concatenate((norm(weights["token_embd.weight"][token], "enorm"), norm(state, "hnorm")))
        state = norm(weights["blk.6.nextn.eh_proj.weight"] @ joined, "shared_head_norm")
        assert distance(logits, weights["output.weight"] @ state) < 1e-3


def test_taps_are_rounded_to_bfloat16_and_decoded_to_finite_values():
    values = np.random.default_rng(0).standard_normal(1000, np.float32) * 1000
    assert from_bfloat16(to_bfloat16(values).tobytes()) == pytest.approx(values, rel=2**-8)
    assert abs(from_bfloat16(np.arange(1 << 16, dtype=np.uint16).tobytes())).max() == MAX_TAP_MAGNITUDE
