"""Sessions that decode together take cells in turn. Their swaps still take few copies, and change no value."""

import numpy as np
import pytest

from testbed.emulation.virtual_gpu.card import CardSpec
from testbed.emulation.virtual_gpu.machine import MachineSpec, pc
from tests.engine.llama_cpp.tiny_models import LAYERS, VOCABULARY, Frame, rows_of, sound, write_model
from tests.virtual_gpu import span_on

pytestmark = pytest.mark.rotating


def append(span, sessions, start, counts):
    """Add `counts` tokens to the sessions, which have `start` times as many, and return each one's last logits in step 100."""
    frames = []
    for number, (kv_cache, count) in enumerate(zip(sessions, counts, strict=True)):
        parents = np.arange(start * count, (start + 1) * count)
        frames.append(
            Frame(
                [kv_cache], parents + 1, parents, (parents**2 + number) % VOCABULARY, asked=[count - 1] if start == 100 else []
            )
        )
    return [sound(each).scores for results in span.compute([rows_of(each, 0, None) for each in frames]) for each in results]


@pytest.mark.parametrize("slides", [(), (True, False, True, False)], ids=["full", "sliding"])
def test_a_swap_between_the_cells_of_another_session_changes_neither(rig, tmp_path, slides):
    machine, logits = rig.machine(MachineSpec((CardSpec(4, computes=True),))), []
    model = write_model(tmp_path / "tiny.gguf", "gemma3" if slides else "llama", slides, window=64)
    with span_on(machine, model, range(LAYERS), context=512) as span:
        for is_swapped in (False, True):
            sessions = [span.reserve(400) for _ in range(2)]
            for step in range(100):
                append(span, sessions, step, (3, 2))
            span.keep(sessions[0], range(1, 301))
            machine.card.reset_counts()
            assert not is_swapped or span.pool.swap_out(sessions[0])
            span.resume(sessions[0], 300, 400)
            logits.append(append(span, sessions, 100, (3, 2)))
            assert machine.card.counts().up.kv.count == 2 * LAYERS * is_swapped
            for kv_cache in sessions:
                kv_cache.close()
    np.testing.assert_array_equal(*logits)


@pytest.mark.parametrize("name", ["Qwen3-30B-A3B", "gpt-oss-120B"])
def test_scattered_cells_take_as_few_copies_as_neighbouring_ones(rig, name):
    machine, steps, rows = rig.machine(pc(16)), 128, 16
    machine.card.set_time_scale(0)
    with span_on(machine, rig.model(name, layers=LAYERS), range(LAYERS)) as span:
        long, other = span.reserve(steps * rows), span.reserve(steps + 1)
        for step in range(steps):
            append(span, (long, other), step, (rows, 1))
        span.keep(long, range(1, steps * rows + 1))
        machine.card.reset_counts()
        assert span.pool.swap_out(long)
        down = machine.card.counts().down.kv
        span.resume(long, steps * rows, (steps + 1) * rows)
        append(span, (long, other), steps, (rows, 1))
        up = machine.card.counts().up.kv
    print(f"{down.count} copies down and {up.count} up, for {steps} runs in {2 * LAYERS} tensors")
    assert max(down.count, up.count) <= 1.25 * 2 * LAYERS * steps * rows / 1024
    assert down.nbytes <= 1.1 * span.kv_bytes(steps * rows)
