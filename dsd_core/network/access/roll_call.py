"""A restored founder's wait for its members, who know the revocations since its backup. It admits nobody meanwhile.

The first node that answers may be a revoked one that has missed the news, or part of it. So of the answers from nodes that are
not known to be revoked, it takes one of these to end the wait:

- that of a node with the shared code, which no person's revocation concerns;
- those of two invited people;
- those of all peers of the backup, if it has any;
- one, if somebody has sent later revocations, and these leave nobody else whom the backup had invited to serve.
"""

from collections.abc import Iterable
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.membership.ids import Handle, PeerId, handle_of
from dsd_core.network import private_file
from dsd_core.network.access.invitation import InvitationGrant
from dsd_core.network.access.revocations import MAX_INVITATIONS, Revocations

SUFFIX = ".awaited"
"""The suffix of the file beside a swarm's revocations which exists during the wait.

Its first line is MARK. Each other has a peer of the backup, or INVITATION and the hex handle of an invitation to serve.
"""
MARK = "dsd-awaited-1"
INVITATION = "invitation:"
MAX_FILE_BYTES = 64 * MAX_INVITATIONS


class RollCall:
    """A restored founder's wait for its members' revocations. Without a `path`, there is never a wait."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._peers: set[str] = set()
        self._invitations: set[str] = set()
        self._answered: dict[PeerId, str] = {}
        self.is_waiting = False
        self.has_news = False
        """Whether a peer has sent revocations that this founder lacked."""
        self.load()

    def begin(self, peers: Iterable[PeerId], servers: Iterable[InvitationGrant]) -> None:
        """Wait from now on, also after a restart. Raises StorageFull or UsageError."""
        assert self._path, "only a founder with a data directory is restored"
        lines = {*peers, *(_line_of(handle_of(grant.key)) for grant in servers)}
        private_file.replace(self._path, "".join(f"{line}\n" for line in (MARK, *sorted(lines))).encode())
        self.load()

    def load(self) -> None:
        """Read the file, which another process may have removed."""
        try:
            saved = private_file.read_text(self._path, MAX_FILE_BYTES) if self._path else None
        except UsageError:
            saved = b""
        self.is_waiting = saved is not None
        lines = set((saved or b"").decode(errors="replace").split())
        if MARK not in lines:  # A file that cannot be understood must not end the wait.
            lines = {"unknown", f"{INVITATION}unknown"}
        self._invitations = {line for line in lines if line.startswith(INVITATION)}
        self._peers = lines - self._invitations - {MARK}

    def is_enough_with(self, peer: PeerId, grant: InvitationGrant | None, revocations: Revocations) -> bool:
        """Note the answer of a member, with the grant of its invitation if it has one. Return whether the wait can end."""
        if grant is None:
            return True
        self._answered[peer] = grant.name
        has_second_person = len(set(self._answered.values())) > 1
        have_all_answered = bool(self._peers) and self._peers <= self._answered.keys()
        others = self._invitations - set(map(_line_of, (handle_of(grant.key), *revocations.invitations)))
        return has_second_person or have_all_answered or (self.has_news and not others)

    def end(self) -> None:
        """Stop waiting. Raises UsageError."""
        if self._path:
            try:
                self._path.unlink(missing_ok=True)
            except OSError as error:
                raise UsageError(f"cannot delete {self._path}: {error.strerror}", "delete it by hand") from None
        self.is_waiting = False


def _line_of(invitation: Handle) -> str:
    return f"{INVITATION}{invitation.hex()}"
