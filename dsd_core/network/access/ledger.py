"""The founder's record of the invitations that it has given, in its node's data directory, and its revocations."""

import json
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.membership.ids import Handle, PeerId, handle_of
from dsd_core.membership.orders import PUBLIC_PROOF
from dsd_core.network import private_file
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.founder import is_restored, next_sequence
from dsd_core.network.access.invitation import FOUNDER_NAME, Invitation, InvitationGrant, checked_name
from dsd_core.network.access.revocations import MAX_INVITATIONS, Revocations, exemption_handle, name_handle, sign_revocations
from dsd_core.network.access.swarm_secret import code_key, swarm_id
from dsd_core.network.identity import Identity
from dsd_core.network.private_json import write_json
from dsd_core.system.file_lock import lock_file

DIRECTORY = "invitations"
"""The folder with a JSON file for each swarm, named by the swarm's id."""
VERSION = 1
MAX_FILE_BYTES = 1024 * MAX_INVITATIONS
UNSEEN_GENERATIONS = 4
"""The generations that a restored founder revokes at once. It may not have heard that a person was revoked and invited anew."""


@dataclass(frozen=True, slots=True)
class LedgerEntry:
    invitation: Invitation
    created_at: int
    """The time of creation, in seconds since the epoch."""

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> "LedgerEntry":
        return cls(Invitation.decode(bytes.fromhex(fields["invitation"])), int(fields["created_at"]))

    def to_json(self) -> dict[str, Any]:
        return {"invitation": self.invitation.encode().hex(), "created_at": self.created_at}


class Ledger:
    """Issues and revokes the invitations of one swarm. Its methods raise UsageError or StorageFull."""

    def __init__(self, data_dir: Path, founder: Identity, proof: bytes, secret: bytes) -> None:
        self._founder = founder
        self._proof = proof
        self._code_key = code_key(secret).peer_id
        self._path = data_dir / DIRECTORY / f"{swarm_id(secret).hex()}.json"
        self.access = AccessControl.of_founder(founder, proof, secret, data_dir)
        self.is_restored = is_restored(data_dir, proof)

    def entries(self) -> list[LedgerEntry]:
        """Return all invitations, including the revoked ones, the oldest first."""
        content = private_file.read(self._path, MAX_FILE_BYTES)
        if content is None:
            return []
        with suppress(ValueError, TypeError, KeyError, RecursionError):
            stored = json.loads(content)
            if stored["version"] != VERSION:
                raise UsageError(f"{self._path} is from a later release", "update DSD")
            with suppress(UsageError):
                return [LedgerEntry.from_json(each) for each in stored["invitations"]]
        raise UsageError(f"{self._path} is damaged", "restore it, since its invitations cannot be revoked without it")

    def invite(self, name: str, *, may_serve: bool) -> Invitation:
        """Return a new invitation, or the one that this person already has for the same purpose."""
        name = checked_name(name)
        if name == FOUNDER_NAME:
            raise UsageError(f"{FOUNDER_NAME!r} is the name of this machine's own invitation", "choose another")
        with self._locked():
            entries = self.entries()
            given = self._valid(entries, name)
            if given and given[-1].grant.may_serve and not may_serve:
                raise UsageError(f"{name} is invited to serve", "invite them to serve again to see it", "revoke it first")
            if given and given[-1].grant.may_serve == may_serve:
                # The entry stays as it is, since it tells whether this person was ever given the shared secret.
                return given[-1].with_code_key(self._founder, self._code_key)
            if len(entries) >= MAX_INVITATIONS:
                raise UsageError(f"a swarm has at most {MAX_INVITATIONS} invitations, revoked ones included", "start a new one")
            generation = self._generation(name, self.access.revocations.invitations)
            invitation = self._issue(name, may_serve, generation)
            self._write([*entries, LedgerEntry(invitation, int(time.time()))])
            return invitation

    def revoke(self, names: Sequence[str], *, shared_code: bool = False, seen: Sequence[InvitationGrant] = ()) -> None:
        """Revoke every invitation of these people, and with `shared_code` retire that too.

        `seen` are the grants of running nodes. An unknown name changes nothing, unless this founder has been restored.
        """
        with self._locked():
            grants = [*(entry.invitation.grant for entry in self.entries()), *seen]
            wanted = set(map(checked_name, names))
            if FOUNDER_NAME in wanted:
                raise UsageError(f"{FOUNDER_NAME!r} is this machine's own invitation", "name someone else")
            if not self.is_restored and (unknown := wanted - {grant.name for grant in grants}):
                remedy = "the command `invitations` lists the names, or if this directory is a backup, run `dsd restore` on it"
                raise UsageError(f"nobody called {min(unknown)} was invited", remedy)
            before = self.access.revocations
            revoked = before.invitations | {handle_of(grant.key) for grant in grants if grant.name in wanted}
            for name in wanted:
                if self.is_restored or name_handle(name) in revoked:
                    revoked |= self._handles_of_unlisted(name, revoked)
            if len(revoked) > MAX_INVITATIONS:
                raise UsageError("this swarm's list of revocations is full", "start a new swarm")
            sequence = next_sequence(before.sequence, supersedes_unknown=not self.is_restored)
            after = Revocations(sequence, revoked, before.is_code_retired or shared_code)
            self.access.learn(sign_revocations(self._founder, self._proof, after))
            self.access.save()

    def add_from_backup(self, entries: Sequence[LedgerEntry], signed_revocations: bytes, peers: Iterable[PeerId]) -> None:
        """Add what a backup knew, and admit nobody until members have said what was revoked since. `peers` are its nodes."""
        with self._locked():
            servers = [entry.invitation.grant for entry in entries if entry.invitation.grant.may_serve]
            self.access.roll_call.begin((peer for peer in peers if peer != self._founder.peer_id), servers)
            self._write(list(dict.fromkeys([*entries, *self.entries()])))
            if self.access.learn(signed_revocations):
                self.access.save()

    def _handles_of_unlisted(self, name: str, revoked: frozenset[Handle]) -> set[Handle]:
        """Return the handles that revoke whatever a person was given after the backup, but not their next invitation."""
        first = self._generation(name, revoked)
        generations = range(first, first + UNSEEN_GENERATIONS)
        keys = {handle_of(grant.key) for generation in generations for grant in self._grants(name, generation)}
        following = self._grants(name, self._generation(name, revoked | keys))
        return {*keys, name_handle(name), *map(exemption_handle, following)}

    def _generation(self, name: str, revoked: Collection[Handle]) -> int:
        """Return the first generation of a person's invitations of which none is revoked."""
        generation = 0
        while any(handle_of(grant.key) in revoked for grant in self._grants(name, generation)):
            generation += 1
        return generation

    def _grants(self, name: str, generation: int) -> list[InvitationGrant]:
        return [self._issue(name, may_serve, generation).grant for may_serve in (False, True)]

    def _issue(self, name: str, may_serve: bool, generation: int) -> Invitation:
        founder, proof = self._founder, self._proof
        return Invitation.issue(founder, proof, name, may_serve=may_serve, generation=generation, code_key=self._code_key)

    def _valid(self, entries: Sequence[LedgerEntry], name: str) -> list[Invitation]:
        invitations = (entry.invitation for entry in entries)
        return [each for each in invitations if each.grant.name == name and each.grant not in self.access.revocations]

    def _write(self, entries: Sequence[LedgerEntry]) -> None:
        write_json(self._path, {"version": VERSION, "invitations": [entry.to_json() for entry in entries]})

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with _revising(self.access, self._path.with_suffix(".lock")):
            yield


def revoke_nodes(data_dir: Path, host: Identity, access: AccessControl, nodes: Iterable[PeerId]) -> None:
    """Add nodes to the revocations of the public swarm of `host`. Raises UsageError or StorageFull."""
    with _revising(access, data_dir / DIRECTORY / f"{host.peer_id}.lock"):
        before = access.revocations
        revoked = before.invitations | set(map(handle_of, nodes))
        if len(revoked) > MAX_INVITATIONS:
            raise UsageError("this swarm's list of revocations is full", "start a new swarm")
        sequence = next_sequence(before.sequence, supersedes_unknown=True)
        access.learn(sign_revocations(host, PUBLIC_PROOF, Revocations(sequence, revoked)))
        access.save()


@contextmanager
def _revising(access: AccessControl, lock: Path) -> Iterator[None]:
    """Keep other commands out, so that none of them undoes this one's revocation."""
    private_file.create(lock, b"")
    with lock.open("r+b") as file:
        with suppress(OSError):  # The disk has no locks.
            lock_file(file.fileno(), wait=True)
        access.load()
        yield
