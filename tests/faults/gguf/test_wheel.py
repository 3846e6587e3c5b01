"""The wheel is the fallback of every installation, so each family that it knows keeps one test of exactness on it."""

from contextlib import closing

import pytest

from dsd_engine.llama_cpp.native import library
from tests.engine.weights.gguf.test_families import Chains
from tests.engine.weights.gguf.tiny_models import ALL, SLOW, TINY


@pytest.fixture(scope="module")
def chains(tmp_path_factory):
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    with pytest.MonkeyPatch.context() as patch, closing(Chains(tmp_path_factory.mktemp("families"))) as chains:
        patch.setenv(library.VARIABLE, str(library.packaged_libraries()[0]))
        patch.setenv("DSD_TEST_SIZE", "test")  # One chain of spans for each family, and no further cut.
        yield chains


@pytest.mark.parametrize("family", [*TINY, *SLOW])
def test_spans_give_the_whole_models_logits(chains, family):
    differences = chains.compare(family)
    assert isinstance(differences, dict), differences
    assert max(differences.values()) <= ALL[family].deviation, differences
