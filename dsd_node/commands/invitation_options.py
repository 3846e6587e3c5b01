"""The command lines of `invite`, `invitations`, `revoke` and `admit`, which `dsd` and `dsd-node` share."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dsd_core.cli.option_types import PerCallOption
from dsd_core.errors import UsageError

if TYPE_CHECKING:
    from dsd_node.commands.invitations import Invitations


def invitation_commands(
    data_dir_option: Callable[[Any], Any],
    open_invitations: Callable[[Path | None], "Invitations"],
    plain_node_dir: Callable[[Path | None], Path | None],
    launchers_node_dir: Callable[[Path | None], Path | None] = lambda _: None,
) -> list[click.Command]:
    """Return the four commands. The functions get the value of the program's --data-dir.

    `plain_node_dir` returns the directory of a `dsd-node start`, which may be the host of a public swarm.
    `launchers_node_dir` returns the directory of the owner's key, which every machine of `dsd up` has, founder or not.
    """
    json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")

    @click.command()
    @click.argument("name")
    @click.option(
        "--serve", cls=PerCallOption, is_flag=True, help="Also let NAME run nodes, which can read everyone's prompts."
    )
    @click.option(
        "--relay", cls=PerCallOption, metavar="HOST[:PORT]", help="Invite the server at this address to run `dsd relay`."
    )
    @json_option
    @data_dir_option
    def invite(name: str, serve: bool, relay: str | None, as_json: bool, data_dir: Path | None) -> None:
        """Print a code with which one person can use the swarm. Run it on the machine that created the swarm.

        The code works on all of that person's machines, also while this one is off. Repeating the command prints the same
        invitation with the swarm's present addresses.
        """
        if relay is None:
            open_invitations(data_dir).invite(name, may_serve=serve, as_json=as_json)
        else:
            open_invitations(data_dir).invite_relay(name, relay, as_json=as_json)

    @click.command()
    @json_option
    @data_dir_option
    def invitations(as_json: bool, data_dir: Path | None) -> None:
        """List the invitations that this machine has given, and the nodes that run under each."""
        open_invitations(data_dir).show(as_json=as_json)

    @click.command()
    @click.argument("names", metavar="[NAME]...", nargs=-1)
    @click.option("--shared", cls=PerCallOption, is_flag=True, help="Retire the shared join code and its tokens, for good.")
    @click.option(
        "--owner-key", cls=PerCallOption, is_flag=True, help="Replace the owner's key, which opens the page's controls."
    )
    @data_dir_option
    def revoke(names: tuple[str, ...], shared: bool, owner_key: bool, data_dir: Path | None) -> None:
        """Exclude all machines of NAME from the swarm, within a minute.

        After --shared only invitations admit. It first names the running nodes that this expels, and replaces the owner's key.
        On the host of a public swarm, NAME is a node's name, address or peer id.
        """
        from dsd_core.cli import command
        from dsd_node.commands.exclusion import exclude
        from dsd_node.commands.invitations import revoke_owner_key
        from dsd_node.switching.hosting import hosts_key

        if owner_key and not (names or shared) and (node_dir := launchers_node_dir(data_dir)):
            revoke_owner_key(node_dir)
        elif (node_dir := plain_node_dir(data_dir)) and (host := hosts_key(node_dir)):
            if shared or owner_key:
                raise UsageError("a public swarm has no shared code or owner's key", "name only the node to exclude")
            click.echo(command.run(exclude(node_dir, host, names)))
        else:
            open_invitations(data_dir).revoke(names, shared_code=shared, owner_key=owner_key)

    @click.command()
    @data_dir_option
    def admit(data_dir: Path | None) -> None:
        """Let a restored founder admit people, although no member has told it the latest revocations.

        People who were revoked after the backup get in again, until a member connects or you revoke them anew.
        """
        open_invitations(data_dir).admit()

    return [invite, invitations, revoke, admit]
