"""Trust on first use: pins each address to the first peer id seen there."""

from pathlib import Path
from urllib.parse import quote

from dsd_core.address import Address
from dsd_core.errors import Refused, UsageError
from dsd_core.membership.ids import PeerId, parse_peer_id
from dsd_core.network import private_file

DIRECTORY = "known_peers"


class KnownPeers:
    """Pinned peer ids, one file per address, so that processes do not overwrite each other and users can delete a pin."""

    def __init__(self, data_dir: Path | None) -> None:
        """Store pins in `data_dir`, or only in memory if it is None."""
        self._directory = data_dir / DIRECTORY if data_dir else None
        self._pinned: dict[str, PeerId] = {}

    def get(self, address: Address) -> PeerId | None:
        """Return the peer id pinned to an address, or None. Raises UsageError for a damaged file."""
        path = self._directory / _key(address) if self._directory else None
        content = private_file.read_text(path) if path else None
        return self._pinned.get(_key(address)) if path is None or content is None else _parse(content, path)

    def peers(self) -> set[PeerId]:
        """Return the ids that are pinned on the disk. Raises UsageError for a damaged file."""
        paths = self._directory.glob("[!.]*") if self._directory else ()
        return {_parse(private_file.read_text(path) or b"", path) for path in paths}

    def pin(self, address: Address, peer: PeerId) -> bool:
        """Pin a peer id to an address, and return whether the pin is new.

        Raises Refused if another peer is pinned there. If the disk is full, the pin is held only in memory.
        """
        if self._remember(address, parse_peer_id(peer)):
            return True
        known = self.get(address)
        if known != peer:
            raise Refused(f"{address} is {peer} now, and was {known}: somebody may be posing as it. {self._advice(address)}")
        return False

    def _remember(self, address: Address, peer: PeerId) -> bool:
        if self._directory is not None and _key(address) not in self._pinned:
            is_new = private_file.create_unless_full(self._directory / _key(address), f"{peer}\n".encode())
            if is_new is not None:
                return is_new
        known = len(self._pinned)
        self._pinned.setdefault(_key(address), peer)
        return len(self._pinned) > known

    def _advice(self, address: Address) -> str:
        if self._directory is None:
            return "If you know why, restart this program"
        return f"If you know why, delete {self._directory / _key(address)}"


def _key(address: Address) -> str:
    """Return a portable file name that is unique to the address."""
    return quote(str(address).lower(), safe="")


def _parse(content: bytes, path: Path) -> PeerId:
    try:
        return parse_peer_id(content.decode("ascii"))
    except (UnicodeDecodeError, UsageError):
        raise UsageError(f"{path} is damaged", "delete it to pin that peer again") from None
