"""The models that a node offers to its peers. A thread hashes them, one at a time, while the node serves."""

import hashlib
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial

from dsd_core.errors import DsdError, PeerLost
from dsd_core.membership.record import ModelIdentity, SharingInfo
from dsd_engine.loader.shared_models import can_share, is_local_file, make_offer
from dsd_engine.model.interface import Model
from dsd_engine.weights.sharing.offer import FileRange, Offer
from dsd_node.draft_head import AUTO, OFF

log = logging.getLogger(__name__)

MAX_MODELS = 4
"""The latest models stay on offer, since peers may still need the one that the swarm is leaving."""
BUSY_PAUSE_SECONDS = 0.005
"""The pause after hashing a chunk, which takes about 2 ms, while the node serves a request."""
REPORT_SECONDS = 15.0


@dataclass(slots=True)
class _Entry:
    model: Model
    offer: Offer | None
    """The last finished offer, which stays valid while the next one is made."""
    root: "Future[str]" = field(default_factory=Future)
    hashed_percent: int = 0


class Offers:
    """Thread-safe. `is_busy` is called from the hashing thread."""

    def __init__(self, draft_head: str, is_busy: Callable[[], bool]) -> None:
        self._draft_head = draft_head
        self._is_busy = is_busy
        self._entries: dict[tuple[str, str], _Entry] = {}
        """The offers by manifest hash and fingerprint, the latest last. The dictionary is replaced, never changed."""
        self._templates: dict[bytes, bytes] = {}
        """The offered chat templates, by SHA-256."""
        self._lock = threading.Lock()
        self._turn = threading.Lock()
        self._is_closed = False
        self._reported_at = 0.0

    def add(self, model: Model) -> "Future[str]":
        """Offer a model, or its new spans. The future has its root, or "" if it cannot be shared."""
        key = model.shape.manifest_hash, model.shape.fingerprint
        with self._lock:
            others = dict(self._entries)
            entry = others.pop(key, None)
            if entry is None or entry.model is not model or not is_local_file(model):
                entry = _Entry(model, entry.offer if entry else None)
                entry.root.set_running_or_notify_cancel()
                if can_share(model):
                    # A daemon, because a read from the hub or from a stalled disk cannot be interrupted.
                    threading.Thread(target=self._make, args=(entry,), name="hash weights", daemon=True).start()
                else:
                    entry.root.set_result("")
            self._entries = dict([*others.items(), (key, entry)][-MAX_MODELS:])
        return entry.root

    def add_template(self, content: bytes) -> None:
        key = hashlib.sha256(content).digest()
        with self._lock:
            others = [item for item in self._templates.items() if item[0] != key]
            self._templates = dict([*others, (key, content)][-MAX_MODELS:])

    def info(self, model: ModelIdentity) -> SharingInfo:
        entry = self._entries.get((model.manifest_hash, model.fingerprint))
        if entry is None:
            return SharingInfo(is_on=True)
        info = SharingInfo(is_on=True, root=entry.offer.root if entry.offer else "")
        return info if entry.root.done() else replace(info, is_hashing=True, hashed_percent=entry.hashed_percent)

    def find(self, key: bytes) -> bytes | FileRange | None:
        offers = (entry.offer for entry in reversed(self._entries.values()) if entry.offer)
        return next((offer.items[key] for offer in offers if key in offer.items), self._templates.get(key))

    def ranges(self) -> dict[bytes, FileRange]:
        """Return everything on offer that is read from a file, by its key."""
        offers = (entry.offer for entry in self._entries.values() if entry.offer)
        return {key: item for offer in offers for key, item in offer.items.items() if isinstance(item, FileRange)}

    def withdraw(self, item: FileRange) -> bool:
        """Stop offering the file of `item`. Return whether it was on offer."""
        was_offered = False
        for entry in self._entries.values():
            if (offer := entry.offer) is not None:
                kept = {key: each for key, each in offer.items.items() if isinstance(each, bytes) or each.file != item.file}
                was_offered |= len(kept) < len(offer.items)
                entry.offer = replace(offer, items=kept)
        return was_offered

    def close(self) -> None:
        self._is_closed = True

    def _make(self, entry: _Entry) -> None:
        name = None if self._draft_head in (AUTO, OFF) else self._draft_head
        try:
            with self._turn:
                self._reported_at, on_chunk = time.monotonic(), partial(self._on_chunk, entry)
                entry.offer = make_offer(entry.model, name, on_chunk, with_head=self._draft_head != OFF)
        except DsdError as error:
            if not self._is_closed:
                log.warning("%s is not offered to peers: %s", entry.model.name, error)
        finally:
            entry.root.set_result(entry.offer.root if entry.offer else "")

    def _on_chunk(self, entry: _Entry, percent: int) -> None:
        if self._is_closed:
            raise PeerLost("the node has stopped")
        entry.hashed_percent = percent
        if time.monotonic() >= self._reported_at + REPORT_SECONDS:
            self._reported_at = time.monotonic()
            log.info("hashed %d%% of the model, so that peers can verify what they download", percent)
        if self._is_busy():
            time.sleep(BUSY_PAUSE_SECONDS)
