"""The files that 0.7.0 wrote for a founder and a plain node, whose model has settings.

The keys are of a swarm that ran only for this. The owner's key had been replaced once.
"""

from pathlib import Path

import pytest

from dsd_core.model_settings import read_template, split_name
from dsd_core.network.access.founder import verified_order
from dsd_core.network.access.owner_key import owner_key
from dsd_launcher.backup import read_backup
from dsd_launcher.home import Home
from dsd_node.commands.saved_options import read_options
from dsd_node.switching.order_book import read_order
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("4234d094")
SETTINGS = "+yarn=2+template=dd4189f6e9bb52304488a56103980133db53d3125afec4d8c4b900433b0e597b"
MODEL = f"dsd-embedded:F16{SETTINGS}"
TEMPLATE = b"{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}assistant:"


@pytest.fixture
def stored(tmp_path, monkeypatch):
    for name in ("XDG_DATA_HOME", "LOCALAPPDATA"):
        monkeypatch.setenv(name, str(tmp_path))
    return tmp_path / "dsd"


def test_a_founder_keeps_its_models_settings_and_its_replaced_owners_key(stored):
    private_copy(FROZEN, stored)
    home = Home(stored / "home")
    setup = home.read_setup()
    assert (setup.model, dict(setup.options)) == (MODEL, {"name": "north", "prefix-cache-disk": "0"})
    assert verified_order(read_order(home.node_dir), setup.seeds.secret).current.settings == SETTINGS
    assert read_template(split_name(MODEL)[1].template) == TEMPLATE
    assert owner_key(home.node_dir, setup.seeds.secret) == "bbb73f16c087b1e2ca8b6d3c46f7dff2"


def test_a_plain_node_keeps_its_options(stored):
    private_copy(FROZEN, stored)
    assert read_options(stored / "node-4100") == {
        "model": MODEL,
        "listen": "127.0.0.1:4100",
        "name": "west",
        "no-port-mapping": True,
        "prefix-cache-disk": "0",
    }


def test_a_backup_brings_its_chat_template_to_a_new_machine(stored, tmp_path):
    backup = read_backup(FROZEN / "backup.json")
    backup.write_node(tmp_path / "node")
    assert backup.model == MODEL
    assert read_template(split_name(MODEL)[1].template) == TEMPLATE
