"""Every architecture with an unusual cache, as a tiny model: its spans against the whole model, on llama.cpp itself."""

from pathlib import Path

import numpy as np
import pytest

from tests.core.backends.llama_cpp.recurrent.random_trees import logit_errors
from tests.core.backends.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.core.gguf.test_families import Chains, chains  # noqa: F401  # a fixture
from tests.core.gguf.tiny_models import SLOW
from tests.scale import count

ROUNDING = 0.05
"""The error of logits that an f16 KV cache explains. Their spread is about 1, and a wrong state is off by more."""


@pytest.mark.parametrize("family", SLOW)
def test_spans_give_the_whole_models_logits_bit_for_bit(chains: Chains, family: str) -> None:  # noqa: F811
    differences = chains.compare(family)
    assert isinstance(differences, dict), differences
    assert max(differences.values()) == 0, differences


@pytest.mark.parametrize("family", SLOW)
def test_random_trees_give_the_logits_of_a_new_prefill(family: str, tmp_path: Path) -> None:
    with tiny_hybrid(family, tmp_path) as model, model.chain() as chain:
        errors = logit_errors(chain, model.whole, rounds=count(14, 14, 60))
    # Rounding can flip the choice of an expert or of sparse attention's tokens. A wrong state spoils a whole session.
    has_choices = "expert_count" in SLOW[family].settings
    assert np.quantile(errors, 0.9 if has_choices else 1.0) < ROUNDING
