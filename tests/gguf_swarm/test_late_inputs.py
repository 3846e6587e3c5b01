"""Frames travel ahead of their inputs between real workers. tests/faults/gguf/test_late_inputs.py disturbs them."""

from tests.engine.llama_cpp.heads.tiny_heads import SPANS
from tests.gguf_swarm.linked_swarm import HEAD, PLAIN, SAMPLED, linked


async def test_late_inputs_change_no_token_with_a_head_or_without(tmp_path):
    async with linked("mtp-glm4moe", (range(4), SPANS[-1]), tmp_path) as rig:
        expected = await rig.ordinary(**PLAIN, **SAMPLED)
        for mode in (PLAIN, HEAD):
            result = await rig.generate(**mode, **SAMPLED)
            assert result.token_ids == expected.token_ids
            assert result.stats.late_frames
