"""The folders `swarms` that 0.13.0 wrote for a machine that left one swarm for another. Both were created only for this."""

from pathlib import Path

import pytest

from dsd_core.network.joining.last_swarm import FILE, SWARMS_FOLDER, LastSwarm
from dsd_launcher.home import Home
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick
FROZEN = Path(__file__).with_name("swarms_5de97c0c")


@pytest.fixture
def home(tmp_path):
    private_copy(FROZEN, tmp_path / "home")
    return Home(tmp_path / "home")


def test_each_saved_setup_opens_and_keeps_its_file_name(home):
    models = set()
    for saved in (home.directory / SWARMS_FOLDER).iterdir():
        home.setup_file.write_bytes(saved.read_bytes())
        setup = home.read_setup()
        assert (home.swarm_file(setup), setup.options) == (saved, {"memory": "8"})
        models.add(setup.model)
    assert models == {"smollm2", None}


def test_the_token_of_the_swarm_that_was_left_opens_and_is_saved_again_in_the_same_file(home):
    last = LastSwarm(home.node_dir)
    later = last.read()
    [saved] = (home.node_dir / SWARMS_FOLDER).iterdir()
    content = saved.read_bytes()
    saved.replace(home.node_dir / FILE)
    assert last.seeds(()).model == "smollm2"
    last.keep(later)
    assert saved.read_bytes() == content
