"""The founder's invitations, for the commands and the page."""

import asyncio
from typing import TYPE_CHECKING, Any

from dsd_launcher.home import Home
from dsd_launcher.saved_setup import chosen
from dsd_node.__main__ import cli as node_cli

if TYPE_CHECKING:
    from dsd_client.gateway.controls.members import Invited, Revoked
    from dsd_node.commands.invitations import Invitations


class HomeMembers:
    """The gateway's `MemberControls`."""

    def __init__(self, home: Home) -> None:
        self._home = home

    def owner_key(self) -> str:
        return self._home.owner_key()

    def invite(self, name: str, *, may_serve: bool) -> "Invited":
        issued = invitations_of(self._home).issue(name, may_serve=may_serve)
        return {"name": issued.name, "command": f"dsd up --join {issued.code}", "notes": issued.notes}

    async def members(self) -> dict[str, Any]:
        invitations = await asyncio.to_thread(invitations_of, self._home)
        return await invitations.members()

    async def revoke(self, name: str | None, *, shared_code: bool) -> "Revoked":
        invitations = await asyncio.to_thread(invitations_of, self._home)
        message, *notes = await invitations.withdraw([] if name is None else [name], shared_code=shared_code)
        revoked: Revoked = {"message": message, "notes": notes}
        if shared_code:
            revoked["owner_key"] = await asyncio.to_thread(self.owner_key)
        return revoked


def invitations_of(home: Home) -> "Invitations":
    """Raises UsageError unless this machine created its swarm."""
    from dsd_node.commands.invitations import Invitations  # `dsd up` starts sooner without these.
    from dsd_node.membership.machine_report import published_name

    home.wait_for_founding()
    setup = home.require_setup()
    return Invitations(home.node_dir, setup.seeds.secret, published_name(chosen(setup, node_cli, "name"), is_private=True))
