"""Saves the most recently joined swarm as a join token, so that `--join` is needed only once."""

import hashlib
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_core.network.tls.known_peers import KnownPeers

FILE = "swarm.token"
SWARMS_FOLDER = "swarms"
"""A folder in the data directory with a file for each private swarm, so that joining another destroys no code."""


def swarm_file_stem(seeds: Seeds) -> str:
    """Return a private swarm's name in SWARMS_FOLDER. A token or an invitation, which admits less, never replaces a code."""
    admission = seeds.swarm, seeds.anchor, seeds.code is None, seeds.invitation is None
    serves_without_secret = "serves" if seeds.may_serve and not seeds.secret else ""  # A guest's has the same anchor.
    return hashlib.sha256(f"{admission!r}{serves_without_secret}".encode()).hexdigest()[:12]


class LastSwarm:
    """An atomically written file with the last swarm's join token and, below it, the model that the node served.

    Users can read it, copy it, or delete it to forget the swarm.
    """

    def __init__(self, data_dir: Path | None) -> None:
        """Store the token in `data_dir`, or nowhere if it is None."""
        self._path = data_dir / FILE if data_dir else None

    def read(self) -> JoinToken | None:
        """Return the saved join token, or None. Raises UsageError for a damaged file."""
        return self._read()[0]

    def seeds(self, join: Sequence[str]) -> Seeds:
        """Return the seeds given by `--join`, or else those of the last swarm. Raises UsageError if they are invalid."""
        if not join:
            token, model = self._read()
            return self._with_introducers(replace(Seeds.of(token), model=model))
        seeds = Seeds.parse(join)
        # The saved peers may be beyond the LAN of a code, and more recent than those of an invitation.
        if (seeds.code and not seeds.peers) or (seeds.invitation and not seeds.code):
            with suppress(UsageError):
                return seeds.merged_with(self.seeds(()))
        if not (seeds.anchor or seeds.host):  # The host that was pinned at the first contact stays.
            with suppress(UsageError):
                return replace(seeds, host=seeds.merged_with(self.seeds(())).host)
        return seeds

    def _with_introducers(self, saved: Seeds) -> Seeds:
        """Add those of the saved peers that the user has once named by their address. Any other may be a stranger."""
        if self._path is None or saved.anchor or saved.host:
            return saved
        with suppress(UsageError):  # A damaged pin is reported when its address is dialled.
            named = KnownPeers(self._path.parent).peers()
            return replace(saved, introducers=frozenset(peer for _, peer in saved.peers if peer and peer in named))
        return saved

    def of_private_swarm(self, seeds: Seeds) -> Seeds:
        """Return the saved seeds if they are of the private swarm of `seeds`, or else none.

        A public swarm has no id. The named node may be in another one by now, and the saved peers would read the prompts.
        """
        with suppress(UsageError):
            saved = self.seeds(())
            # Any token can state any swarm's id, so the id alone proves nothing.
            if seeds.anchor and (saved.swarm, saved.anchor) == (seeds.swarm, seeds.anchor):
                return saved
        return Seeds()

    def keep(self, token: JoinToken, model: str | None = None) -> None:
        """Save the join token and the served model. Raises StorageFull or UsageError if the write fails."""
        if self._path is None:
            return
        left, left_model = None, None
        with suppress(UsageError):  # A damaged token admits nobody.
            left, left_model = self._read()
        if left and (seeds := Seeds.of(left)).anchor and seeds.anchor != Seeds.of(token).anchor:
            _write(self._path.parent / SWARMS_FOLDER / f"{swarm_file_stem(seeds)}.token", left, left_model)
        _write(self._path, token, model)

    def _read(self) -> tuple[JoinToken | None, str | None]:
        kept = private_file.read_text(self._path) if self._path else None
        text, _, model = os.fsdecode(kept or b"").partition("\n")
        try:
            return JoinToken.decode(text) if text else None, model or None
        except UsageError:
            raise UsageError(f"{self._path} is damaged", "delete it, and join again with --join") from None


def _write(path: Path, token: JoinToken, model: str | None) -> None:
    private_file.replace(path, os.fsencode(f"{token.encode()}\n{model or ''}"))
