"""Sliding-window models on llama.cpp 0.4.0, which ignores a span file's pattern of sliding layers. The weights are random."""

from contextlib import closing

import pytest

from dsd_engine.llama_cpp.native import library
from tests.engine.weights.gguf.test_families import Chains
from tests.engine.weights.gguf.tiny_models import ALL
from tests.faults.clients.installation import cached, pip_install

WHEEL = "xllamacpp==2026.9.10809"


@pytest.fixture(scope="module")
def chains(request, tmp_path_factory):
    environment = cached(pip_install, [WHEEL], request.config.cache)
    [older] = environment.glob("lib/python*/site-packages/xllamacpp/xllamacpp*.so")
    with pytest.MonkeyPatch.context() as patch, closing(Chains(tmp_path_factory.mktemp("families"))) as chains:
        patch.setenv(library.VARIABLE, str(older))
        yield chains


@pytest.mark.parametrize(
    ("family", "is_split"),
    [("gemma3", False), ("gpt-oss", False), ("cohere2", False), ("laguna", False), ("gemma4", True), ("afmoe", True)],
)
def test_only_models_that_stay_correct_are_split(chains, family, is_split):
    differences = chains.compare(family)
    assert isinstance(differences, dict), differences
    assert max(differences.values()) <= ALL[family].deviation, differences
    assert any(borders for borders in differences) == is_split
