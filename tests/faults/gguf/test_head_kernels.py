"""Heads draft as on the unsplit model without `--deterministic` too: with the usual kernels, and with evicted windows."""

import pytest

from tests.engine.llama_cpp.heads.test_head import (  # noqa: F401
    session,
    test_the_state_survives_a_resize_of_the_kv_cache_and_can_be_copied,
)
from tests.engine.llama_cpp.heads.tiny_heads import headed_model
from tests.gguf_swarm.test_heads import (  # noqa: F401
    client,
    drafted,
    stages,
    test_concurrent_sessions_draft_as_on_the_unsplit_model,
    test_the_head_is_rewound_after_relaxed_tokens_and_a_replaced_completion,
    test_the_prefix_cache_keeps_the_heads_state,
)

pytestmark = pytest.mark.rotating


@pytest.fixture(scope="module", params=["mtp-qwen35", "mtp-glm4moe", "mtp-step35", "eagle3-gpt-oss"])
def headed(request, tmp_path_factory):
    with headed_model(request.param, tmp_path_factory.mktemp("headed"), deterministic=False) as model:
        yield model
