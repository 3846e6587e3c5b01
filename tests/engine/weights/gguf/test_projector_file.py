"""The choice of a projector among files, and the limits of its images."""

import pytest

from dsd_engine.weights.gguf.format import Header, encode
from dsd_engine.weights.gguf.projector_file import LONGEST_EDGE, TokenLimits, projector_for

MODEL = "Qwen3-VL-8B-Instruct-UD-Q4_K_XL.gguf"


@pytest.mark.parametrize(
    ("others", "chosen"),
    [
        (["mmproj-F32.gguf", "mmproj-BF16.gguf", "mmproj-F16.gguf", "Qwen3-VL-8B-Instruct-Q8_0.gguf"], "mmproj-F16.gguf"),
        (["mmproj-model-f16.gguf", "mtp-Qwen3-VL-8B-Instruct-Q8_0.gguf"], "mmproj-model-f16.gguf"),
        (["mmproj-F16.gguf", "gemma-3-4b-it-Q4_K_M.gguf"], None),
        (["mmproj-gemma-3-4b-it-Q8_0.gguf", "gemma-3-4b-it-Q4_K_M.gguf"], None),
        (["gemma-3-4b-it-Q4_K_M.gguf", "mmproj-Qwen3-VL-8B-Instruct-f16.gguf"], "mmproj-Qwen3-VL-8B-Instruct-f16.gguf"),
        (["gemma-3-4b-it-Q4_K_M.gguf", "Qwen3-VL-8B-Instruct.mmproj-Q8_0.gguf"], "Qwen3-VL-8B-Instruct.mmproj-Q8_0.gguf"),
        (["._mmproj-F16.gguf", "mmproj.txt"], None),
    ],
)
def test_a_projector_must_match_the_model_name_unless_there_is_only_one_model(others, chosen):
    assert projector_for(MODEL, [MODEL, *others]) == chosen


@pytest.mark.parametrize(("max_tokens", "edge"), [(64, 512), (128, 512), (320, 1024), (1024, 1536), (1088, None)])
def test_smolvlm_is_scaled_to_as_many_tiles_as_fit_the_limit(max_tokens, edge):
    sizes = {"image_size": 512, "patch_size": 16, "projector.scale_factor": 4}
    values = {"clip.projector_type": "idefics3", LONGEST_EDGE: 2048, **{f"clip.vision.{key}": sizes[key] for key in sizes}}
    header = Header({key: encode(value) for key, value in values.items()}, {}, {}, 0)
    assert TokenLimits.of(header, max_tokens).longest_edge == edge
