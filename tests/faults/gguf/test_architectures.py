"""Every architecture with an unusual cache, as a tiny model: its spans against the whole model, on llama.cpp itself."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from dsd_core.errors import UsageError
from tests.engine.llama_cpp.recurrent.random_trees import logit_errors, prefill
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.engine.llama_cpp.test_sliding_window import Session, evicting_and_full, long_session
from tests.engine.weights.gguf.test_families import Chains, chains  # noqa: F401  # a fixture
from tests.engine.weights.gguf.tiny_models import SLOW, write
from tests.scale import count

pytestmark = pytest.mark.rotating

ROUNDING = 0.05
"""The error of logits that an f16 KV cache explains. Their spread is about 1, and a wrong state is off by more."""
SENSITIVE = ("glm-dsa", "deepseek32", "gemma4-e2b")
"""Families whose logits move by more than `ROUNDING` on the longer texts of many rounds when only the batch size of a plain
prefill changes. Their long runs are compared bit for bit instead."""


@pytest.mark.parametrize("family", SLOW)
@pytest.mark.every_case
def test_spans_give_the_whole_models_logits_bit_for_bit(chains: Chains, family: str) -> None:  # noqa: F811
    differences = chains.compare(family)
    assert isinstance(differences, dict), differences
    assert max(differences.values()) == 0, differences


@pytest.mark.parametrize("family", SLOW)
def test_random_trees_give_the_logits_of_a_new_prefill(family: str, tmp_path: Path) -> None:
    with tiny_hybrid(family, tmp_path) as model, model.chain() as chain:
        assert prefill(model.whole, range(20)).std() > 0.3, "flat logits would hide a wrong state"
        errors = logit_errors(chain, model.whole, rounds=14 if family in SENSITIVE else count(14, 14, 60))
    # Rounding can flip the choice of an expert or of sparse attention's tokens. A wrong state spoils a whole session.
    has_choices = "expert_count" in SLOW[family].settings
    assert np.quantile(errors, 0.9 if has_choices else 1.0) < ROUNDING


@pytest.mark.parametrize("family", ["qwen35", "nemotron_h", "mamba2", "deepseek4", *SENSITIVE])
def test_deterministic_hybrid_spans_equal_the_whole_model_bit_for_bit(family: str, tmp_path: Path) -> None:
    with (
        tiny_hybrid(family, tmp_path) as model,
        model.chain(is_deterministic=True) as chain,
        closing(model.runtime(is_deterministic=True).load(model.layers)) as whole,
    ):
        assert logit_errors(chain, whole, rounds=count(11, 11, 60)).max() == 0


@pytest.mark.parametrize("family", ["qwen4exp", "glm5-next"])
def test_deterministic_is_refused_where_compaction_breaks_the_cache(family: str, tmp_path: Path) -> None:
    with tiny_hybrid(family, tmp_path) as model, pytest.raises(UsageError, match=f"does not work with {family} models"):
        model.runtime().deterministic()


@pytest.mark.parametrize("family", ["gemma2", "gemma4", "gemma4-e2b", "gpt-oss", "cohere2", "mimo2", "step35", "laguna"])
def test_sliding_layers_that_evict_give_the_same_logits(family: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Session, "share", 0.98)
    with evicting_and_full(write(family, tmp_path / "model.gguf")) as pair, closing(long_session(pair, 900)) as session:
        assert pair[0].spans[0].context.size.window_cells < 300
        for _ in range(4):
            session.draft(40)
            session.roll_back(100)
            session.append(120)
