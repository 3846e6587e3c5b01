"""The fields that 0.10.0 added to a node's and a launcher's files, as it wrote them.

tests/faults/test_page_documents.py opens `browser.json`.
"""

import json
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from dsd_launcher.home import Home
from dsd_node.commands.saved_options import read_options
from dsd_node.serving_history import _watch_upgrade, read_stored_spans
from dsd_node.switching.requests import REPORT_FILE, Step, read_report
from dsd_node.upgraded_context import WATCHED_SECONDS, UpgradeWatch
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("8752fe44") / "home"


@pytest.fixture
def home(tmp_path):
    private_copy(FROZEN, tmp_path / "home")
    return Home(tmp_path / "home")


def test_a_stored_span_keeps_its_watch_of_the_upgrade(home, caplog):
    watched, ended = read_stored_spans(home.node_dir)
    assert (watched.layers, ended.layers) == (range(16, 30), range(16, 30))
    assert _watch_upgrade(home.node_dir, watched, []) == UpgradeWatch(context=8192, until=1_800_604_800)
    anew = UpgradeWatch(ended.context_tokens, ended.loaded_at + WATCHED_SECONDS)
    assert _watch_upgrade(home.node_dir, ended, []) == anew, "a later release plans by another rule"
    assert not caplog.messages

    _watch_upgrade(home.node_dir, replace(watched, context_tokens=4096), [])
    assert "the context is now 4,096 tokens, and was up to 8,192 before the upgrade" in caplog.text


def test_a_switch_keeps_the_lines_of_its_plan(home):
    report = read_report(home.node_dir)
    assert (report.model, report.step) == ("qwen3.8-27b", Step.DOWNLOADING)
    assert report.plan == ("spills      nothing", "context     95,584 tokens")


def test_a_switch_that_the_node_has_yet_to_take_is_read(home):
    (home.node_dir / REPORT_FILE).unlink()
    report = read_report(home.node_dir)
    assert (report.model, report.step) == ("qwen3.8-27b", Step.WAITING)


def test_the_options_of_the_expert_cache_are_read(home):
    assert read_options(home.node_dir) == {"expert-cache": "4", "expert-cache-cpu-share": "0.95"}


def test_the_state_keeps_the_price_of_a_second_model_and_every_other_field(home):
    state = home.read_state()
    assert state.second_price == "it takes 2.1 GiB of cuda; the draft model is dropped"
    assert asdict(state).items() >= json.loads((FROZEN / "state.json").read_text()).items()
