"""The file and the option that 0.11.0 added to a node's and a launcher's directories, as it wrote them."""

from pathlib import Path

import pytest

from dsd_launcher.gateway import HomeControls
from dsd_launcher.home import Home
from dsd_launcher.saved_setup import require_valid_options
from dsd_node.placement.last_kv_type import KvTypeChoice, read_choices
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("71a823b3") / "home"


@pytest.fixture
def home(tmp_path):
    private_copy(FROZEN, tmp_path / "home")
    return Home(tmp_path / "home")


def test_each_model_keeps_the_type_of_its_kv_cache(home):
    expected = [
        KvTypeChoice("5f0c6e1a9b7d4c32", (37, 64), 32_768, "q8_0"),
        KvTypeChoice("0d3a77c1e94b2f68", (0, 36), 8192, "f16"),
    ]
    assert read_choices(home.node_dir) == expected


def test_a_saved_budget_of_reasoning_reaches_the_gateway(home):
    setup = home.require_setup()
    require_valid_options(setup.options)
    assert (setup.model, setup.is_founder) == ("qwen3.8-27b", True)
    assert HomeControls(home).reasoning() == "2000"
