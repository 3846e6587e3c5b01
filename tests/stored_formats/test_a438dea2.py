"""A node's files as 0.12.0 wrote them. The tests of the store of chats and of the page open its chats."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from dsd_node.commands.saved_options import read_options
from dsd_node.serving_history import LAYERS_FILE, SPANS_FILE, _watch_upgrade, read_last_layers, read_stored_spans
from dsd_node.upgraded_context import UpgradeWatch
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("a438dea2") / "home"
MANIFEST_HASH = "11db8428286cd6f85c27014b9e9be846a4327858c971c6c6e3b338262515ec82"


@pytest.fixture
def node_dir(tmp_path):
    private_copy(FROZEN, tmp_path / "home")
    return tmp_path / "home" / "node"


@pytest.mark.parametrize("lost", [LAYERS_FILE, SPANS_FILE])
def test_either_file_gives_the_last_layers(node_dir, lost):
    (node_dir / lost).unlink()
    assert read_last_layers(node_dir, MANIFEST_HASH) == range(8)


def test_a_later_span_precedes_the_file_of_layers_that_is_no_longer_written(node_dir):
    stored = json.loads((node_dir / SPANS_FILE).read_text())
    stored["spans"][0]["span"]["layers"] = [2, 5]
    (node_dir / SPANS_FILE).write_text(json.dumps(stored))
    assert read_last_layers(node_dir, MANIFEST_HASH) == range(2, 5)


def test_a_context_that_was_given_as_a_floor_is_announced_if_it_shrinks(node_dir, caplog):
    [span] = read_stored_spans(node_dir)
    assert (span.model.name, span.context_tokens) == ("dsd-embedded:F16", 4096)
    assert _watch_upgrade(node_dir, replace(span, context_tokens=1024), []) == UpgradeWatch()
    assert "the context is now 1,024 tokens, and was up to 4,096 before the upgrade" in caplog.text


def test_the_saved_options_are_read(node_dir):
    given = {"model": "dsd-embedded:F16", "memory": "0.2", "listen": "127.0.0.1:0", "no-port-mapping": True, "no-lan": True}
    assert read_options(node_dir) == given
