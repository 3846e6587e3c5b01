"""Architectures that DSD does not list are served unsplit, if they pass the self-test of rollback."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from dsd_core.errors import InvalidSpan, UnsupportedModel
from dsd_engine.llama_cpp.kv_cache.sequences import Copy, Pass
from dsd_engine.llama_cpp.self_test import check_rollback
from dsd_engine.weights.gguf.families import FAMILIES
from tests.engine.llama_cpp.recurrent.random_trees import logit_errors
from tests.engine.llama_cpp.recurrent.tiny_hybrid import TinyHybrid, tiny_hybrid


@pytest.fixture(scope="module")
def olmo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TinyHybrid]:
    with tiny_hybrid("olmo", tmp_path_factory.mktemp("olmo")) as model:
        yield model


def test_an_unlisted_architecture_is_served_unsplit(olmo: TinyHybrid) -> None:
    assert not olmo.source.cutter.family.is_listed
    with pytest.raises(InvalidSpan, match="serve all of its layers, 0:5"):
        olmo.runtime().load(range(2))
    with olmo.chain() as chain:
        assert logit_errors(chain, olmo.whole, rounds=5).max() < 0.05


def test_a_rejected_draft_that_changes_the_logits_fails_the_self_test(
    olmo: TinyHybrid, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fault is that of a recurrent state: a new branch continues from the end of the sequence that it was copied from."""
    with closing(olmo.runtime().load(olmo.layers)) as span:

        def run(planned: Pass, frames: dict, original=span.context.run) -> None:
            if copies := [each for each in planned.operations if isinstance(each, Copy)]:
                planned.operations.append(replace(copies[0], start=copies[0].stop, stop=-1))
                planned.rows = [replace(row, position=row.position + 4) for row in planned.rows]
            original(planned, frames)

        monkeypatch.setattr(span.context, "run", run)
        with pytest.raises(UnsupportedModel, match=r"olmo failed the self-test of rollback \(wrong logits beside a draft\)"):
            check_rollback(span, "olmo")
        assert span.context.worker.ended


@pytest.mark.faults("gguf")
def test_recurrent_state_missing_from_the_header_fails_the_self_test(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(FAMILIES, "deepseek4")
    with pytest.raises(UnsupportedModel, match=r"^[^\n]*rollback[^\n]*; choose another"), tiny_hybrid("deepseek4", tmp_path):
        pass
