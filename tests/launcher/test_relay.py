"""A relay's invitation holds its address, and a running founder calls it there."""

import asyncio
import json
import re

import pytest
from click.testing import CliRunner

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.network.seeds import Seeds
from dsd_launcher.__main__ import cli
from dsd_launcher.home import Home
from dsd_launcher.relay import run_relay
from dsd_node.commands.invitations import Invitations
from dsd_node.commands.relay import invited_address
from testbed.simulation.model import SMALL
from testbed.simulation.world import simulated


@pytest.mark.parametrize("join", [(), ("127.0.0.1:4100",)])
def test_a_relay_without_its_own_invitation_does_not_start(tmp_path, join):
    with pytest.raises(UsageError, match="dsd invite NAME --relay HOST"):
        run_relay(Home(tmp_path), join, None, 200.0)


@pytest.mark.parametrize("options", [[], ["--relay-bandwidth"], ["--listen", "--relay-bandwidth"]])
def test_a_relay_names_the_limits_that_its_next_start_would_lack(tmp_path, monkeypatch, options):
    monkeypatch.setattr("dsd_launcher.relay.run_relay", lambda *_: None)
    done = CliRunner().invoke(cli, ["relay", f"--data-dir={tmp_path}", *(f"{flag}=5" for flag in options)])
    assert (done.exit_code, re.findall(r"(\S+) is not saved", done.stderr)) == (0, options)


@simulated
async def test_later_invitations_name_a_relay_at_its_latest_address(world, monkeypatch):
    desk, printed = world.add("desk"), []
    monkeypatch.setattr("click.echo", printed.append)
    desk.start(SMALL)
    await world.until_served()
    for address in (Address("203.0.113.5", 4100), Address("203.0.113.6", 443)):
        Invitations(desk.data_dir).invite_relay("server", str(address), as_json=True)
        relay = Seeds.parse([json.loads(printed[-1])["join"]])
        await asyncio.sleep(10)  # The node saves its peers again.
        guest = Seeds.parse([Invitations(desk.data_dir).issue("guest", may_serve=False).code])
        assert (invited_address(relay), invited_address(guest)) == (address, None)
        assert guest.peers == ((address, relay.invitation.identity.peer_id), (desk.address, desk.peer_id))
    with pytest.raises(UsageError, match="nobody can dial"):
        Invitations(desk.data_dir).invite_relay("server", "0.0.0.0", as_json=True)
    with pytest.raises(UsageError, match="guest is a member"):
        Invitations(desk.data_dir).invite_relay("Guest", "203.0.113.7", as_json=True)


def test_other_commands_say_that_a_server_only_relays(tmp_path):
    (home := Home(tmp_path)).relay_dir.mkdir()
    with pytest.raises(UsageError, match="only runs `dsd relay`"):
        home.require_setup()
