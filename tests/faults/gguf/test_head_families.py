"""`tests/core/backends/llama_cpp/heads/test_head.py` on every family with an MTP layer, and on EAGLE-3 targets."""

import pytest

from dsd_core.gguf.draft_heads import MTP_ARCHITECTURES
from tests.core.backends.llama_cpp.heads.test_head import *  # noqa: F403
from tests.core.backends.llama_cpp.heads.tiny_heads import headed_model

CASES = [
    *(f"mtp-{family}" for family in MTP_ARCHITECTURES),
    *(f"beside-{family}" for family in ("qwen35", "step35")),
    *(f"eagle3-{family}" for family in ("llama", "qwen3", "gpt-oss", "qwen35", "nemotron_h")),
]


@pytest.fixture(scope="module", params=CASES)
def headed(request, tmp_path_factory):
    with headed_model(request.param, tmp_path_factory.mktemp("headed")) as model:
        yield model
