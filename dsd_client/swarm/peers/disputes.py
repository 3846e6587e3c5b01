"""Audits that no third pipeline could settle. Until one is settled, its suspects serve no request of this client.

Only a recomputation clears a suspect (`session/retrial.py`). Hashes clear nobody: a suspect that finds its weights
damaged repairs them or leaves, but another suspect may be wrong as well.

A suspect is in no further audit, so one liar opens one dispute at a time, and blocks the stages of one pipeline at most.
"""

import logging
from collections.abc import Collection
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from dsd_core.errors import Code, Refused, StorageFull, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.network.private_json import read_json, write_json
from dsd_engine.model.shape import ModelShape

log = logging.getLogger(__name__)

FILE = "disputes.json"
MAX_FILE_BYTES = 1 << 20
"""The limit fits a thousand disputes, which takes a thousand liars in swarms too small to outvote one."""


@dataclass(eq=False)
class Dispute:
    """Two pipelines that have computed different tokens. It holds no text."""

    model: str
    """The model's manifest hash and fingerprint."""
    claimant: tuple[PeerId, ...]
    checker: tuple[PeerId, ...]
    suspects: dict[PeerId, str]
    """The addresses of the peers that may be at fault. At first, those are the peers that are in only one of the pipelines."""
    tolerance_nats: float
    """The pipelines' audit tolerance for greedy choices. A recomputation with a larger one might not see the mismatch."""

    def is_between_same(self, other: "Dispute") -> bool:
        return (self.model, self.claimant, self.checker) == (other.model, other.claimant, other.checker)

    def error(self) -> Refused:
        named = " and ".join(f"{address} ({peer})" for peer, address in self.suspects.items())
        return Refused(
            f"an audit has found a wrong answer, and no third pipeline has cleared {named}",
            "start another node with the same layers",
            "name the nodes that you believe with --trust",
            code=Code.DISPUTED,
        )


@dataclass(frozen=True)
class _Stored:
    version: Literal[1]
    disputes: list[Dispute]


class Disputes:
    """The open disputes about one model. They are saved, or each command of a script would get a wrong answer again."""

    def __init__(self) -> None:
        self.open: list[Dispute] = []
        self.model = ""
        self._path: Path | None = None

    def restore(self, data_dir: Path | None, model: ModelShape) -> None:
        """Take over the saved disputes about `model`, and save later ones."""
        self.model = f"{model.manifest_hash} {model.fingerprint}"
        self._path = data_dir / FILE if data_dir else None
        self.open = [dispute for dispute in self._read() if dispute.model == self.model]

    def involving(self, peer: PeerId) -> Dispute | None:
        return next((dispute for dispute in self.open if peer in dispute.suspects), None)

    def add(self, dispute: Dispute) -> None:
        self.open.append(dispute)
        self._save(dispute)

    def release(self, dispute: Dispute, peers: Collection[PeerId]) -> None:
        """End the suspicion of `peers`, and with that of its last suspect the dispute."""
        dispute.suspects = {peer: address for peer, address in dispute.suspects.items() if peer not in peers}
        self.open = [each for each in self.open if each.suspects]
        self._save(dispute)

    def _read(self) -> list[Dispute]:
        stored = read_json(self._path, _Stored, MAX_FILE_BYTES) if self._path else None
        return stored.disputes if stored else []

    def _save(self, changed: Dispute) -> None:
        """Change one dispute in what the file has now, since other clients may share it."""
        if self._path is None:
            return
        others = [dispute for dispute in self._read() if not dispute.is_between_same(changed)]
        try:
            write_json(self._path, asdict(_Stored(1, [*others, changed] if changed.suspects else others)))
        except (StorageFull, UsageError) as error:
            log.warning("cannot save the dispute: %s", error)
