"""A restored founder's wait for its members, who know the revocations since its backup. It admits nobody meanwhile.

The first node that answers may be a revoked one that has missed the news, so one invited node's word is not always enough:

    the answer is from a node that is not known to be revoked, and              the wait ends
    it has the shared code, which no person's revocation concerns               at once
    somebody has sent revocations that the backup lacks                         at once
    it has an invitation                                                        with a second person's answer, or once
                                                                                all peers of the backup have answered
"""

from collections.abc import Iterable
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.network import private_file

SUFFIX = ".awaited"
"""That of the file beside a swarm's revocations which exists during the wait. It has the backup's peers, one on each line."""


class RollCall:
    """Without a `path`, there is never a wait."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._awaited: frozenset[str] = frozenset()
        self._answered: dict[PeerId, str | None] = {}
        self.is_waiting = False
        self.has_news = False
        """Whether a peer has sent revocations that this founder lacked."""
        self.load()

    def begin(self, peers: Iterable[PeerId]) -> None:
        """Wait from now on, also after a restart. Raises StorageFull or UsageError."""
        assert self._path, "only a founder with a data directory is restored"
        private_file.replace(self._path, "".join(f"{peer}\n" for peer in sorted(set(peers))).encode())
        self.load()

    def load(self) -> None:
        """Read the file, which another process may have removed."""
        try:
            saved = private_file.read_text(self._path) if self._path else None
        except UsageError:  # An unreadable file must not end the wait.
            saved = b"unknown"
        self.is_waiting = saved is not None
        self._awaited = frozenset((saved or b"").decode(errors="replace").split())

    def is_enough_with(self, peer: PeerId, person: str | None) -> bool:
        """Note the answer of a member, with the name of its invitation if it has one. Return whether the wait can end."""
        self._answered[peer] = person
        has_second_person = len(set(self._answered.values())) > 1
        return person is None or self.has_news or has_second_person or self._awaited <= self._answered.keys()

    def end(self) -> None:
        """Stop waiting. Raises UsageError."""
        if self._path:
            try:
                self._path.unlink(missing_ok=True)
            except OSError as error:
                raise UsageError(f"cannot delete {self._path}: {error.strerror}", "delete it by hand") from None
        self.is_waiting = False
