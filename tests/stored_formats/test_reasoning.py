"""The saved default of reasoning, as first written. tests/faults/test_page_reasoning.py opens `browser.json`."""

from pathlib import Path

import pytest

from dsd_launcher.gateway import HomeControls
from dsd_launcher.home import Home
from dsd_launcher.saved_setup import require_valid_options
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick


def test_the_saved_default_reaches_the_gateway(tmp_path):
    private_copy(Path(__file__).with_name("reasoning") / "home", tmp_path / "home")
    home = Home(tmp_path / "home")
    require_valid_options(home.require_setup().options)
    assert HomeControls(home).reasoning() == "low"
