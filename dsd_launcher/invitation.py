"""The commands that add another machine to the swarm."""

from contextlib import suppress
from typing import TYPE_CHECKING

from dsd_core.address import DEFAULT_PORT, Address
from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import Setup
from dsd_core.network.access.control import saved_revocations
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.links.interfaces import local_hosts
from dsd_core.system.shell import Shell, quote
from dsd_launcher.home import Home
from dsd_launcher.saved_setup import chosen
from dsd_node.__main__ import cli as node_cli

if TYPE_CHECKING:
    from dsd_client.gateway.controls.machine import Invitation


def invitation(home: Home, setup: Setup, listen: str | None) -> "Invitation":
    """Return what to type on the next machine. `listen` is the node's HOST:PORT, if it is known."""
    seeds = setup.seeds
    if seeds.invitation:
        return {"command": _command(list(setup.join)), "command_with_host": None, "invited_as": seeds.invitation.grant.name}
    if _is_code_retired(home, setup):
        return {"command": "dsd invite NAME --serve", "command_with_host": None, "needs_invitation": True}
    if seeds.anchor is None:
        return {"command": _command(list(setup.join)), "command_with_host": None, "is_public": True}
    if seeds.code is None:
        return {"command": _command(_tokens(home, setup)), "command_with_host": None}
    code = seeds.code.encode()
    # Other networks need the announced address, and this one the local address, since many routers have no NAT loopback.
    hosts = dict.fromkeys(_host(Address.parse(address)) for address in (chosen(setup, node_cli, "announce"), listen) if address)
    with_hosts = [f"{code}@{host}" for host in hosts if host]
    return {"command": _command([code]), "command_with_host": _command(with_hosts) if with_hosts else None}


def introduction(home: Home, setup: Setup) -> str:
    """Return the sentence before the command of `invitation`."""
    if invitation := setup.seeds.invitation:
        return f"This machine has the invitation of {invitation.grant.name}. To add another of yours, run this on it"
    if _is_code_retired(home, setup):
        return f"To add a machine, run this on {'this one' if setup.is_founder else 'the one that created the swarm'}"
    return "To add a machine, run this on it"


def _is_code_retired(home: Home, setup: Setup) -> bool:
    return saved_revocations(home.node_dir, setup.seeds.secret).is_code_retired


def _tokens(home: Home, setup: Setup) -> list[str]:
    """Return the node's own token, whose addresses are current, or else the one that this machine joined with."""
    with suppress(UsageError):
        token = LastSwarm(home.node_dir).read()
        if token and token.secret == setup.seeds.secret:
            return [token.encode()]
    return list(setup.join)


def _host(listen: Address) -> str | None:
    hosts = local_hosts() if listen.is_unspecified else [listen.host]
    if not hosts:
        return None
    return hosts[0] if listen.port == DEFAULT_PORT else str(Address(hosts[0], listen.port))


def _command(join: list[str]) -> str:
    # The other machine's shell is unknown. Only an IPv6 address with a port needs quotes, and all shells take double ones.
    quoted = [quote(text, Shell.CMD) if "[" in text else text for text in join]
    return "dsd up " + " ".join(f"--join {text}" for text in quoted)
