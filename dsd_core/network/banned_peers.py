"""Persistent bans of misbehaving peers, and the strikes that lead to a ban."""

from collections import Counter
from contextlib import suppress
from pathlib import Path

from dsd_core.membership.ids import PeerId
from dsd_core.network import private_file
from dsd_core.system.written_text import NotText, read_text

DIRECTORY = "banned_peers"
MAX_REASON_CHARACTERS = 200
"""Maximum characters of a ban's reason that are displayed."""


class BannedPeers:
    """The ban list: one file per peer id, containing the reason. Users can ban with `touch` and unban with `rm`."""

    def __init__(self, data_dir: Path | None) -> None:
        """Store bans in `data_dir`, or only in memory if it is None."""
        self._directory = data_dir / DIRECTORY if data_dir else None
        self._banned: dict[PeerId, str] = {}
        if data_dir and self._directory:
            with suppress(OSError):  # `touch` needs the directory; a failure is reported at the first ban
                private_file.make_directory(data_dir)
                private_file.make_directory(self._directory)

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._banned or (self._directory is not None and (self._directory / peer).exists())

    def reason(self, peer: PeerId) -> str:
        """Return why a peer is banned, or an empty string if it is not banned or no reason was recorded."""
        if peer in self._banned or self._directory is None:
            return self._banned.get(peer, "")
        try:
            return read_text(self._directory / peer).strip()[:MAX_REASON_CHARACTERS]
        except (OSError, NotText):
            return ""

    def ban(self, peer: PeerId, why: str) -> None:
        """Ban a peer, only in memory if the disk is full. Idempotent. Raises UsageError for an unusable directory."""
        if self._directory is None or private_file.create_unless_full(self._directory / peer, f"{why}\n".encode()) is None:
            self._banned.setdefault(peer, why)


STRIKES_DIRECTORY = "struck_peers"


class StruckPeers:
    """Strikes against peers for minor violations. They never expire, and persist across restarts.

    Each strike is a file (ID.1, ID.2, ...) that contains the reason.
    """

    def __init__(self, data_dir: Path | None) -> None:
        """Store strikes in `data_dir`, or only in memory if it is None."""
        self._directory = data_dir / STRIKES_DIRECTORY if data_dir else None
        self._strikes: Counter[PeerId] = Counter()

    def count(self, peer: PeerId) -> int:
        return self._strikes[peer] + self._count_kept(peer)

    def strike(self, peer: PeerId, why: str) -> None:
        """Record a strike, only in memory if the disk is full. Raises UsageError for an unusable directory."""
        if self._directory is None or self._keep(self._directory, peer, why) is None:
            self._strikes[peer] += 1

    def _keep(self, directory: Path, peer: PeerId, why: str) -> bool | None:
        return private_file.create_unless_full(directory / f"{peer}.{self._count_kept(peer) + 1}", f"{why}\n".encode())

    def _count_kept(self, peer: PeerId) -> int:
        return sum(1 for _ in self._directory.glob(f"{peer}.*")) if self._directory else 0
