"""The files of a machine with `dsd up --also`, as first written. They are never written anew."""

from dataclasses import replace
from pathlib import Path

import pytest

from dsd_core.network import private_file
from dsd_launcher.home import Home
from dsd_node import control
from dsd_node.sizing import Sizing

pytestmark = pytest.mark.quick

MODEL = "qwen2.5-coder-1.5b"


def test_the_second_model_and_the_launchers_release_are_read(tmp_path):
    for path in Path(__file__).with_name("second_model").iterdir():
        private_file.replace(tmp_path / "home" / path.name, path.read_bytes())
    home = Home(tmp_path / "home")
    assert home.read_setup().options == {"also": MODEL}
    assert (home.read_state().release, home.read_state().second_phase) == ("0.8.0", "serving")
    _, request = control.pending(home.directory)
    assert replace(Sizing(), **request.sizing).second_model == MODEL


def test_the_state_of_an_earlier_release_names_neither(tmp_path):
    private_file.replace(tmp_path / "home" / "state.json", b'{"phase": "serving", "listen": "0.0.0.0:4100"}')
    state = Home(tmp_path / "home").read_state()
    assert (state.phase, state.release, state.second_phase) == ("serving", "", "")
