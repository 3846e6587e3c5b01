"""On CUDA too, a mixture's logits differ widely from the CPU's only where rounding has decided a near tie."""

import pytest

from tests.faults.gguf.test_vulkan_outliers import (  # noqa: F401
    test_an_audit_by_either_backend_passes_every_choice_of_the_other,
    test_the_backends_choose_differently_only_at_near_ties,
    test_the_outliers_vanish_when_the_cpu_takes_the_gpus_choices,
    traced,
)


@pytest.fixture(scope="module", autouse=True)
def products_in_32_bits():
    """The tiny Gemma's heads are too small for flash attention. With 16 bits in cuBLAS, rounding would hide a small fault."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GGML_CUDA_CUBLAS_COMPUTE_TYPE", "f32")
        yield
