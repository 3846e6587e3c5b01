"""The founder's record of the invitations that it has given, in its node's data directory."""

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.file_lock import lock_file
from dsd_core.membership.ids import handle_of
from dsd_core.network import private_file
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.invitation import FOUNDER_NAME, Invitation, checked_name
from dsd_core.network.access.revocations import MAX_INVITATIONS, Revocations, sign_revocations
from dsd_core.network.access.swarm_secret import swarm_id
from dsd_core.network.identity import Identity
from dsd_core.network.private_json import write_json

DIRECTORY = "invitations"
"""It has a JSON file for each swarm, named by the swarm's id."""
VERSION = 1
MAX_FILE_BYTES = 1024 * MAX_INVITATIONS


@dataclass(frozen=True, slots=True)
class Entry:
    invitation: Invitation
    created_at: int
    """In seconds since the epoch."""


class Ledger:
    """Issues and revokes the invitations of one swarm. Its methods raise UsageError or StorageFull."""

    def __init__(self, data_dir: Path, founder: Identity, proof: bytes, secret: bytes) -> None:
        self._founder = founder
        self._proof = proof
        self._path = data_dir / DIRECTORY / f"{swarm_id(secret).hex()}.json"
        self.access = AccessControl(founder.peer_id, secret, Invitation.of_founder(founder, proof), data_dir)

    def entries(self) -> list[Entry]:
        """Return all invitations, including the revoked ones, the oldest first."""
        content = private_file.read(self._path, MAX_FILE_BYTES)
        if content is None:
            return []
        with suppress(ValueError, TypeError, KeyError, RecursionError):
            stored = json.loads(content)
            if stored["version"] != VERSION:
                raise UsageError(f"{self._path} is from a later release", "update DSD")
            with suppress(UsageError):
                return [
                    Entry(Invitation.decode(bytes.fromhex(each["invitation"])), int(each["created_at"]))
                    for each in stored["invitations"]
                ]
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
                raise UsageError(f"{name} is invited to serve", "add --serve to see that invitation again", "revoke it first")
            if given and given[-1].grant.may_serve == may_serve:
                return given[-1]
            if len(entries) >= MAX_INVITATIONS:
                raise UsageError(f"a swarm has at most {MAX_INVITATIONS} invitations, revoked ones included", "start a new one")
            invitation = Invitation.issue(self._founder, self._proof, name, may_serve=may_serve)
            self._write([*entries, Entry(invitation, int(time.time()))])
            return invitation

    def revoke(self, names: Sequence[str], *, shared_code: bool = False) -> None:
        """Revoke every invitation of these people, and with `shared_code` retire that too. An unknown name changes nothing."""
        with self._locked():
            grants = [entry.invitation.grant for entry in self.entries()]
            wanted = set(map(checked_name, names))
            if unknown := wanted - {grant.name for grant in grants}:
                raise UsageError(f"nobody called {min(unknown)} was invited", "the command `invitations` lists the names")
            before = self.access.revocations
            revoked = before.invitations | {handle_of(grant.key) for grant in grants if grant.name in wanted}
            # The time keeps the number rising if the directory was restored from a backup.
            sequence = max(before.sequence + 1, int(time.time() * 1000))
            after = Revocations(sequence, revoked, before.is_code_retired or shared_code)
            self.access.learn(sign_revocations(self._founder, self._proof, after))
            self.access.save()

    def _valid(self, entries: Sequence[Entry], name: str) -> list[Invitation]:
        invitations = (entry.invitation for entry in entries)
        return [each for each in invitations if each.grant.name == name and each.grant not in self.access.revocations]

    def _write(self, entries: Sequence[Entry]) -> None:
        stored = [{"invitation": entry.invitation.encode().hex(), "created_at": entry.created_at} for entry in entries]
        write_json(self._path, {"version": VERSION, "invitations": stored})

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep other commands out, so that none of them undoes this one's revocation."""
        lock = self._path.with_suffix(".lock")
        private_file.create(lock, b"")
        with lock.open("r+b") as file:
            with suppress(OSError):  # The disk has no locks.
                lock_file(file.fileno(), wait=True)
            self.access.load()
            yield
