"""The stages of a public swarm that have passed an audit. A client audits its first answer from any other."""

import asyncio
import hashlib
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from dsd_client.swarm.peers.stage import Stage
from dsd_core.errors import StorageFull, UsageError
from dsd_core.network.private_json import read_json, write_json

FILE = "audited-stages.json"
MAX_STAGES = 1024
"""How many stages are remembered. The one that passed longest ago is forgotten, and so counts as new again."""
RETRY_SECONDS = 60.0
"""The least time between two attempts at one stage. It may have no replica, and each search for one probes peers."""
DAY_SECONDS = 86_400


class AuditedStages:
    """A stage is a node with one span of one model. The list is saved, or a script's every command would be audited."""

    def __init__(self, data_dir: Path | None, manifest_hash: str) -> None:
        self._path = data_dir / FILE if data_dir else None
        self._manifest_hash = manifest_hash
        self._passed = self._read()
        """Digests of the stages, oldest first. That of a stage which is put off includes the day, and so expires."""
        self._retry_at: dict[str, float] = {}

    def has_new(self, stages: Sequence[Stage]) -> bool:
        return bool(self._new_among(stages))

    def is_due(self, stages: Sequence[Stage], now: float) -> bool:
        """Return whether one of `stages` is new, is not put off, and has had no recent attempt."""
        due = (digest for digest in self._new_among(stages) if _for_today(digest) not in self._passed)
        return any(self._retry_at.get(digest, now) <= now for digest in due)

    def note_attempt(self, stages: Sequence[Stage], now: float) -> None:
        self._retry_at = {digest: at for digest, at in self._retry_at.items() if at > now}
        self._retry_at |= dict.fromkeys(self._new_among(stages), now + RETRY_SECONDS)

    async def add(self, stages: Sequence[Stage]) -> None:
        """Remember that `stages` have passed."""
        await self._remember(self._new_among(stages))

    async def put_off(self, stages: Sequence[Stage]) -> None:
        """Remember that the audit of `stages` has outlasted its client, so that no other waits for one today."""
        await self._remember([_for_today(digest) for digest in self._new_among(stages)])

    async def _remember(self, new: Sequence[str]) -> None:
        if new:
            self._passed = _latest([*self._passed, *new])
            await asyncio.to_thread(self._save, new)

    def _save(self, new: Sequence[str]) -> None:
        """Add to what the file has now, since other clients may share it. Without it, stages are only audited again."""
        if self._path:
            with suppress(StorageFull, UsageError):
                write_json(self._path, list(_latest([*self._read(), *new])))

    def _read(self) -> dict[str, None]:
        return _latest((self._path and read_json(self._path, list[str])) or [])

    def _new_among(self, stages: Sequence[Stage]) -> list[str]:
        names = (f"{self._manifest_hash} {stage.peer} {stage.span.start}:{stage.span.stop}" for stage in stages)
        return [digest for digest in map(_digest, names) if digest not in self._passed]


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def _for_today(digest: str) -> str:
    return _digest(f"{digest} {int(time.time() // DAY_SECONDS)}")


def _latest(digests: Sequence[str]) -> dict[str, None]:
    return dict.fromkeys(digests[-MAX_STAGES:])
