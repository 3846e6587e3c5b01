"""`invite`, `invitations`, `revoke` and `admit`. They use the founder's data directory, even while its node is off."""

import asyncio
import json
import sys
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import click

from dsd_core.address import Address
from dsd_core.cli import command
from dsd_core.errors import ErrorText, UsageError
from dsd_core.local_state.home_files import HomeFiles
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.membership.relays import sole_relay
from dsd_core.network.access.control import AWAITS_MEMBERS
from dsd_core.network.access.founder import founders_key
from dsd_core.network.access.invitation import FOUNDER_NAME, InvitationGrant, checked_name, folded_name
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.access.owner_key import replace_owner_key
from dsd_core.network.access.revocations import Revocations
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.seeds import addresses_by_peer
from dsd_core.network.tls.known_peers import KnownPeers
from dsd_core.network.transport import Secure
from dsd_node.commands.saved_peers import describe_outcome, exchange_with_seeds, listed_by_seeds
from dsd_node.reachability.announced_address import dns_advice, saved_doubt

MAX_SEED_PEERS = 6
"""The machines that an invitation names. One of them must be on when it is first used, and it should fit a chat message."""
OBJECTION_SECONDS = 10
"""How long `revoke --shared` waits in a terminal before it expels a node. A question would stop a script that is run there."""
NEW_LINK = "for the page's controls and your chats, run `dsd up` again, which prints the new link"
NOT_FOUNDER = ErrorText(
    "only the machine that created a private swarm can invite and revoke, and a public swarm's host only revoke",
    "run this there, with its --data-dir if it has one (a swarm that a relay created has no founder)",
)


@dataclass(frozen=True, slots=True)
class Issued:
    """A person's name as signed, their code for `--join`, and what limits its use."""

    name: str
    code: str = field(repr=False)
    notes: list[str]


def revoke_owner_key(node_dir: Path) -> None:
    replace_owner_key(node_dir)
    click.echo(f"revoked: the owner's key; {NEW_LINK}")


class Invitations:
    """The founder's commands. They raise UsageError or StorageFull.

    `invite`, `revoke` and `show` print what `issue`, `withdraw` and `members` return, which the web page shows too.
    """

    def __init__(self, node_dir: Path, secret: bytes | None = None, own_name: str = "") -> None:
        """`secret` is that of the swarm, if the node may not have saved it yet. `own_name` is the machine's."""
        saved = LastSwarm(node_dir).seeds(())
        found = founders_key(node_dir, secret or saved.secret)
        if found is None:
            raise UsageError(NOT_FOUNDER)
        if not saved.secret or (secret and secret != saved.secret):
            raise UsageError("this machine's node has not started in its swarm yet", "start it, and try again")
        self._seeds = saved
        self._own_name = own_name
        self._last = LastSwarm(node_dir)
        self._node_dir = node_dir
        self._ledger = Ledger(node_dir, *found, saved.secret)
        self._access = self._ledger.access
        self._transport = Secure(found[0], KnownPeers(None), access=self._access)

    # -- invite --------------------------------------------------------------------------------------------------------

    def invite(self, name: str, *, may_serve: bool, as_json: bool) -> None:
        issued = self.issue(name, may_serve=may_serve)
        if as_json:
            click.echo(json.dumps({"name": issued.name, "may_serve": may_serve, "join": issued.code, "notes": issued.notes}))
            return
        purpose = "use and serve the swarm" if may_serve else "use the swarm"
        click.echo(f"With this command {issued.name} can {purpose}. Send it privately:\n\n    dsd up --join {issued.code}\n")
        for note in issued.notes:
            _note(note)

    def invite_relay(self, name: str, host: str, *, as_json: bool) -> None:
        """Invite a server, and save it as a peer. This node then calls it, and later invitations name it."""
        address = Address.parse_host(host)
        if address.is_unspecified or not address.port:
            raise UsageError(f"nobody can dial {address}", "give --relay the server's public address or DNS name")
        relays = {peer for _, peer in self._seeds.peers}
        for grant in (entry.invitation.grant for entry in self._ledger.entries()):
            if grant.name == checked_name(name) and grant.key not in relays and grant not in self._access.revocations:
                raise UsageError(f"{grant.name} is a member, and a relay needs an invitation of its own", "choose another name")
        invitation = JoinToken.decode(self.issue(name, may_serve=True).code).invitation
        assert invitation
        token = self._seeds.token([(address, invitation.grant.key)])
        self._last.keep(token, self._seeds.model)
        self._seeds = replace(self._seeds, peers=token.seeds)
        issued = self.issue(name, may_serve=True)
        if as_json:
            click.echo(json.dumps({"name": issued.name, "may_serve": True, "join": issued.code}))
        else:
            click.echo(f"Open TCP port {address.port} on the server, and run there:\n\n    dsd relay --join {issued.code}\n")

    def issue(self, name: str, *, may_serve: bool) -> Issued:
        name = checked_name(name)
        if may_serve and name in folded_name(self._own_name).replace(",", " ").split():
            given = (entry.invitation.grant for entry in self._ledger.entries())
            if not any(grant.name == name and grant.may_serve and grant not in self._access.revocations for grant in given):
                raise UsageError(f"{name} is this machine's name, so trusting that name would mean both", "choose another")
        invitation = self._ledger.invite(name, may_serve=may_serve)
        peers = sorted(addresses_by_peer(self._seeds.peers), key=lambda each: not any(map(_is_public, each[0])))
        seeds = tuple((address, peer) for addresses, peer in peers[:MAX_SEED_PEERS] if peer for address in addresses)
        code = JoinToken(seeds, self._seeds.swarm, None, invitation).encode()
        notes = [f"it does not work here yet: {AWAITS_MEMBERS}"] if self._access.roll_call.is_waiting else []
        own = next((address for address, peer in seeds if peer == self._transport.peer_id), None)
        if doubt := saved_doubt(self._node_dir):
            notes.append(f"this code may not work: {doubt}")
        elif own and own.is_ipv4 and _is_public(own):
            notes.append(dns_advice(own))
        if not any(_is_public(address) for address, _ in seeds):
            notes.append(
                "it has no public address, so it works only in your LAN or VPN; for others, announce one or add a relay"
            )
        elif {peer for address, peer in seeds if _is_public(address)} == {self._transport.peer_id}:
            notes.append("it needs this machine on, since no other can be reached yet; once one can, repeat this command")
        return Issued(invitation.grant.name, code, notes)

    # -- revoke --------------------------------------------------------------------------------------------------------

    def revoke(self, names: Sequence[str], *, shared_code: bool, owner_key: bool = False) -> None:
        if owner_key:
            revoke_owner_key(self._node_dir)
            if not names and not shared_code:
                return
        if shared_code and not self._access.revocations.is_code_retired:
            self._name_shared_members()
        outcome, *notes = command.run(self.withdraw(names, shared_code=shared_code))
        click.echo(outcome)
        for note in notes:
            _note(note)
        if shared_code and not owner_key and HomeFiles(self._node_dir.parent).setup_file.exists():
            _note(f"the owner's key is replaced too; {NEW_LINK}")

    def _name_shared_members(self) -> None:
        """Say whom retiring the shared code expels. It goes to stderr, since scripts read the outcome from stdout."""
        records = command.run(self._records())
        uninvited = [record for record in records if not self._access.grant_of(record.peer, record.credential)]
        names = [machine_label(record) for record in uninvited]
        whom = ", ".join(sorted(names)) or ("no running node" if records else "all nodes without an invitation")
        _note(f"retiring the shared code expels {whom}; clients and absent machines that use it will need an invitation")
        if names and sys.stdin and sys.stdin.isatty() and sys.stderr.isatty():
            _note(f"to invite them first, press Ctrl-C within {OBJECTION_SECONDS} s")
            time.sleep(OBJECTION_SECONDS)

    async def withdraw(self, names: Sequence[str], *, shared_code: bool) -> list[str]:
        """Revoke, and tell the swarm. Return the outcome as one line, followed by any notes."""
        if not names and not shared_code:
            raise UsageError("name the person whose invitation to revoke, or retire the swarm's shared code with --shared")
        # A directory from a backup may lack revocations and invitations.
        _, records = await asyncio.gather(exchange_with_seeds(self._transport, self._seeds), self._records())
        grants = self._grants(records)
        self._ledger.revoke(names, shared_code=shared_code, seen=list(grants))
        if shared_code:  # Whoever has the old key could invite themselves again.
            replace_owner_key(self._node_dir)
        revoked = ", ".join([*map(checked_name, names), *(["the shared code"] if shared_code else [])])
        lines = [describe_outcome(revoked, is_told=await exchange_with_seeds(self._transport, self._seeds))]
        if unlisted := set(map(checked_name, names)) - {grant.name for grant in grants}:
            lines.append(f"neither the backup nor a running node has the name {', '.join(sorted(unlisted))}; check for typos")
        if self._ledger.is_restored and {record.peer for record in records} == {self._transport.peer_id}:
            lines.append("no other machine is connected now, so each learns of it when it meets this one")
        if (sole := sole_relay(records)) and not self._access.admits_node(sole[0]):
            lines.append("that was the only relay, so the homes are cut off; invite another with --relay, and resend all codes")
        if not self._access.revocations.is_code_retired:
            shown = (self._access.grant_of(record.peer, record.credential) for record in records)
            lines += _notes_on_secret([*grants, *filter(None, shown)], unlisted, self._access.revocations)
        return lines

    def admit(self) -> None:
        """End a restored founder's wait for its members."""
        if not self._access.roll_call.is_waiting:
            click.echo("this founder does not wait for its members, so nothing has changed")
            return
        self._access.roll_call.end()
        click.echo("admitted: all whom this founder has not revoked; members tell it of later revocations when they connect")
        _note("if you have revoked somebody since the backup, run `dsd revoke NAME` again")

    # -- list ----------------------------------------------------------------------------------------------------------

    async def members(self) -> dict[str, Any]:
        """Return the invitations and the shared code, each with its nodes, as `invitations --json` prints them."""
        nodes: dict[PeerId | None, list[str]] = {}
        records = await self._records()
        for record in records:
            grant = self._access.grant_of(record.peer, record.credential)
            nodes.setdefault(grant.key if grant else None, []).append(record.machine.name or str(record.addresses[0]))
        revocations = self._access.revocations
        people: list[dict[str, Any]] = [
            {
                "name": grant.name,
                "may_serve": grant.may_serve,
                "created_at": created_at,
                "is_revoked": grant in revocations,
                "nodes": nodes.get(grant.key, []),
            }
            for grant, created_at in self._grants(records).items()
        ]
        shared = {"is_retired": revocations.is_code_retired, "nodes": nodes.get(None, [])}
        return {"invitations": people, "shared_code": shared}

    def show(self, *, as_json: bool) -> None:
        members = command.run(self.members())
        people, shared = members["invitations"], members["shared_code"]
        if as_json:
            click.echo(json.dumps(members))
            return
        rows = [("name", "may", "invited", "state", "nodes")]
        for each in people:
            day = time.strftime("%Y-%m-%d", time.localtime(each["created_at"])) if each["created_at"] else "unknown"
            state = "revoked" if each["is_revoked"] else "valid"
            rows.append((each["name"], "serve" if each["may_serve"] else "use", day, state, ", ".join(each["nodes"])))
        state = "retired" if shared["is_retired"] else "valid"
        rows.append(("(shared code)", "serve", "", state, ", ".join(shared["nodes"])))
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            click.echo("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
        if self._ledger.is_restored:
            _note("people who were invited after the backup are listed only while they run a node; `revoke` takes any name")
        if self._access.roll_call.is_waiting:
            _note(AWAITS_MEMBERS)

    def _grants(self, records: Sequence[PeerRecord]) -> dict[InvitationGrant, int | None]:
        """Return when each invitation was given, or None for one that only a running node shows, as after a restore."""
        grants: dict[InvitationGrant, int | None] = {
            entry.invitation.grant: entry.created_at for entry in self._ledger.entries()
        }
        for record in records:
            if (grant := self._access.grant_of(record.peer, record.credential)) and grant.name != FOUNDER_NAME:
                grants.setdefault(grant, None)
        return grants

    async def _records(self) -> list[PeerRecord]:
        return await listed_by_seeds(self._transport, self._seeds)


def _notes_on_secret(grants: Sequence[InvitationGrant], unlisted: Collection[str], revocations: Revocations) -> list[str]:
    """Name the people whose invitation came with the shared secret. Those of `unlisted` are unknown, and so may have."""
    holders = [grant for grant in grants if grant.came_with_secret and grant.name != FOUNDER_NAME]
    revoked = {grant.name for grant in holders if grant in revocations}
    valid = {grant.name for grant in holders} - revoked
    way_back = "the shared secret, with which they can return until you run `dsd revoke --shared`"
    notes = [
        (revoked, f"the revoked invitation of {{}} holds {way_back}"),
        (unlisted, f"if {{}} was invited to serve by DSD 0.13.0 or earlier, that invitation holds {way_back}"),
        (valid, "the invitation of {} still holds the shared secret, so revoking it will need `dsd revoke --shared` too"),
    ]
    return [note.format(", ".join(sorted(names))) for names, note in notes if names]


def machine_label(record: PeerRecord) -> str:
    name = record.machine.name or str(record.addresses[0])
    if record.is_paused:  # It has the role of a relay too.
        return f"{name} (paused)"
    if record.is_incompatible:
        return f"{name} (another release)"
    return f"{name} (a relay)" if record.role is Role.RELAY else name


def _is_public(address: Address) -> bool:
    return scope_of(address.host) is Scope.INTERNET


def _note(text: str) -> None:
    click.echo(f"note: {text}", err=True)
