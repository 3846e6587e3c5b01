"""The files that 0.6.0 wrote for a founder, its relay and its browser. The keys are of a swarm that ran only for this.

East and the relay hub were invited, the backup was made, and then south was invited. The backup was restored on another
machine, which revoked south by name.
"""

import json
from pathlib import Path

import pytest

from dsd_core.address import Address
from dsd_core.network import private_file
from dsd_core.network.access.founder import founders_key, verified_order
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_launcher.backup import read_backup
from dsd_launcher.home import Home
from dsd_node.commands.relay import invited_address
from dsd_node.switching.order_book import read_order

pytestmark = pytest.mark.quick

FROZEN = Path(__file__).with_name("187da2ea")
EAST, HUB, SOUTH = (Seeds.parse([code]) for code in json.loads((FROZEN / "codes.json").read_text()).values())
CODE = "T920P-X0P26-ZDKXC-TS4Y1E"


def private_copy(source, target):
    for path in sorted(filter(Path.is_file, source.rglob("*")), key=lambda path: len(path.parts)):
        private_file.replace(target / path.relative_to(source), path.read_bytes())


def ledger_in(node_dir):
    return Ledger(node_dir, *founders_key(node_dir, EAST.secret), EAST.secret)


def test_a_backup_file_restores_the_founder_with_its_invitations_model_and_options(tmp_path):
    backup = read_backup(FROZEN / "backup.json")
    backup.write_node(tmp_path)
    assert (backup.code.encode(), dict(backup.options)) == (CODE, {"name": "north", "context-length": "512"})
    assert verified_order(read_order(tmp_path), EAST.secret).current.name == "dsd-embedded:F16"
    assert [entry.invitation for entry in ledger_in(tmp_path).entries()] == [EAST.invitation, HUB.invitation]


def test_a_restored_home_stays_restored_and_keeps_its_revocation_by_name(tmp_path):
    home = Home(tmp_path / "home")
    private_copy(FROZEN / "restored", home.directory)
    ledger, setup = ledger_in(home.node_dir), home.read_setup()
    assert (setup.join, setup.is_founder, ledger.is_restored) == ((CODE,), True, True)
    assert [each.invitation.grant in ledger.access.revocations for each in (EAST, HUB, SOUTH)] == [False, False, True]
    assert ledger.invite("south", may_serve=False).grant not in ledger.access.revocations


def test_a_relay_resumes_with_its_invitation_and_address(tmp_path):
    home = Home(tmp_path / "home")
    private_copy(FROZEN / "relay", home.directory / "relay")
    seeds = LastSwarm(home.relay_dir).seeds(())
    assert (seeds.invitation, invited_address(seeds)) == (HUB.invitation, Address("127.0.0.1", 4199))
