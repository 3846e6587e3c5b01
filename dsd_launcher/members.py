"""The founder's invitations, for the commands and the page, and the link that lets the owner's browser manage them."""

import asyncio
import hashlib
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from dsd_core.errors import UsageError
from dsd_core.network.access.founder import founders_key
from dsd_launcher.home import Home
from dsd_launcher.saved_setup import chosen
from dsd_node.__main__ import cli as node_cli

if TYPE_CHECKING:
    from dsd_client.gateway.web.members import Invited, Revoked
    from dsd_node.commands.invitations import Invitations

OWNER_KEY_BYTES = 16
_OWNER_KEY_DOMAIN = b"dsd-owner-key-v1"


class HomeMembers:
    """The gateway's `MemberControls`."""

    def __init__(self, home: Home) -> None:
        self._home = home

    def owner_key(self) -> str | None:
        """The key is derived from the founder's, so nothing more is stored, and a browser's copy outlasts a restart."""
        with suppress(UsageError):  # The node reports a damaged file.
            if found := founders_key(self._home.node_dir, self._home.require_setup().seeds.secret):
                identity, proof = found
                return hashlib.sha256(identity.sign(_OWNER_KEY_DOMAIN, proof)).digest()[:OWNER_KEY_BYTES].hex()
        return None

    def invite(self, name: str, *, may_serve: bool) -> "Invited":
        issued = invitations_of(self._home).issue(name, may_serve=may_serve)
        return {"name": issued.name, "command": f"dsd up --join {issued.code}", "notes": issued.notes}

    async def members(self) -> dict[str, Any]:
        invitations = await asyncio.to_thread(invitations_of, self._home)
        return await invitations.members()

    async def revoke(self, name: str | None, *, shared_code: bool) -> "Revoked":
        invitations = await asyncio.to_thread(invitations_of, self._home)
        message, *notes = await invitations.withdraw([] if name is None else [name], shared_code=shared_code)
        return {"message": message, "notes": notes}


def invitations_of(home: Home) -> "Invitations":
    """Raises UsageError unless this machine created its swarm."""
    from dsd_node.commands.invitations import Invitations  # `dsd up` starts sooner without these.
    from dsd_node.membership.machine_report import published_name

    home.wait_for_founding()
    setup = home.require_setup()
    return Invitations(home.node_dir, setup.seeds.secret, published_name(chosen(setup, node_cli, "name"), is_private=True))


def owners_link(home: Home, url: str) -> str:
    """Return the page's `url`, on the founder with the owner's key. Browsers never send a fragment, so it is in no log."""
    key = HomeMembers(home).owner_key()
    return f"{url}/#owner={key}" if key else url
