"""A node says once that an upgrade has shortened its context."""

import json
from types import SimpleNamespace

import pytest

from dsd_node.serving_history import SPANS_FILE, write_placed_span
from tests.node.placement.home_models import qwen3_8b
from tests.node.placement.test_homes import GAMING_PC, plan_of

WARNING = (
    "this machine now has a context of 20,000 tokens, and had 39,000 before the upgrade; "
    "to restore it, pass --context-length 39000"
)


@pytest.fixture
def load(tmp_path, monkeypatch):
    """A function that notes a loaded span with some context, as 0.9.0 did if `is_released`."""
    plan, span = plan_of(qwen3_8b(tmp_path), GAMING_PC), SimpleNamespace(layers=range(36))
    monkeypatch.setattr("dsd_node.serving_history.FileClaim.of", lambda span: SimpleNamespace(spans=[]))

    def load(context, *, is_released=False):
        write_placed_span(tmp_path, plan, span, context)
        if is_released:
            stored = json.loads((tmp_path / SPANS_FILE).read_text())
            del stored["spans"][0]["context_before_upgrade"]
            (tmp_path / SPANS_FILE).write_text(json.dumps(stored))

    return load


@pytest.mark.parametrize("contexts", [[20_000, 20_000, 10_000], [39_000, 40_000, 20_000]], ids=["at once", "after a move"])
def test_a_shorter_context_is_announced_once_with_the_flag_that_restores_it(load, caplog, contexts):
    load(39_000, is_released=True)
    for context in contexts:
        load(context)
    assert caplog.messages == [WARNING]


def test_nothing_is_announced_without_an_upgrade(load, caplog):
    load(39_000)
    load(20_000)
    assert not caplog.messages
