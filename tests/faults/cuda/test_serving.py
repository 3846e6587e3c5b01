"""The tests of Vulkan that fit any GPU, on the emulated CUDA card. The weights are random.

The self-test runs in `test_upstream.py`.
"""

from tests.faults.gguf.test_rollback import rollbacks  # noqa: F401  # a fixture
from tests.faults.gguf.test_vulkan import (  # noqa: F401
    test_a_head_drafts_as_on_the_cpu,
    test_a_hybrid_rolls_its_states_back,
    test_trimmed_and_batched_steps_agree_with_plain_ones_on_a_quantised_lm_head,
    test_two_healthy_nodes_answer_a_chat_like_the_cpu_and_print_no_warning,
    warnings,
)
