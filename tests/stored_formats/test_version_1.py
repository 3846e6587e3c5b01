"""Files with `"version": 1`, as commits 88bbe17 and 144948d write them. They are never written anew."""

from pathlib import Path

import pytest

from dsd_core.home_files import Setup
from dsd_core.network import private_file
from dsd_launcher.home import Home
from dsd_node import control

pytestmark = pytest.mark.quick


@pytest.fixture
def directory(tmp_path):
    for path in Path(__file__).with_name("version_1").iterdir():
        private_file.replace(tmp_path / "home" / path.name, path.read_bytes())
    (tmp_path / "home").chmod(0o700)
    return tmp_path / "home"


def test_a_saved_setup_is_resumed(directory):
    assert Home(directory).read_setup() == Setup(("NCXZF-FZTJQ-86T71-GRHJXG",), "smollm2", True, {"drafter": "none"})


def test_a_request_for_other_settings_is_understood(directory):
    _, request = control.pending(directory)
    assert request == control.Reload(8_000_000_000, {"context_length": 32768}, 600.0)
