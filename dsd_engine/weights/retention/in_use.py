"""Decides which span files are in use, and deletes only the others. Layers, draft models, heads and projectors are all spans.

A span is in use while a process builds it or has a `FileClaim` on it, and after that while a node lists it as `LastServed`.
A span is named by the path of any of its files, which differ only in their suffixes.
"""

import hashlib
import json
import os
import threading
import time
import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from dsd_core.system import atomic_file
from dsd_engine.weights.retention.deletion import Kind, delete, delete_if_empty
from dsd_engine.weights.retention.lease import Lease, close_all

LOCK_SUFFIXES = (".lock", ".served")
DATA_SUFFIXES = (".gguf", ".gguf.incomplete", ".sums", ".link")
NAME_FILE = "name"
FOLDER_LOCK = "served"
"""The file in a folder from peers that its users lock."""
LAST_SERVED = "last-served"
"""The folder beside that of the spans which holds one record for each node."""
VERSION = 1
ORPHAN_SECONDS = 30 * 24 * 3600.0
"""How long the record of a node counts whose data directory is not there. It may be in a container, or on an unplugged disk."""


class FileClaim:
    """Keeps span files on the disk for as long as anything refers to this object. It takes over `leases`."""

    def __init__(self, leases: Iterable[Lease | None] = ()) -> None:
        self._leases: list[Lease] = []
        self.close = weakref.finalize(self, close_all, self._leases)
        """Release the files at once."""
        for lease in leases:
            self.add(lease)

    def add(self, lease: Lease | None) -> None:
        self._leases += [lease] if lease else []

    def take_over(self, other: "FileClaim") -> None:
        """Keep the files of `other` too, which no longer does."""
        self._leases += other._leases
        other._leases.clear()

    @property
    def spans(self) -> list[Path]:
        return [path for lease in self._leases for path in lease.paths]

    def attach_to(self, user: object) -> None:
        """Keep this claim for as long as `user` exists."""
        _claims[id(user)] = self
        weakref.finalize(user, _claims.pop, id(user), None)

    @staticmethod
    def of(user: object) -> "FileClaim":
        """Return the claim that is attached to `user`, or an empty one."""
        return _claims.get(id(user)) or FileClaim()


_claims: dict[int, FileClaim] = {}


class LastServed:
    """A node's record of the spans that it needs at its next start: its layers, their head, and its draft model."""

    def __init__(self, root: Path, node: str, data_dir: Path | None) -> None:
        """`root` is the folder of the spans, and `node` any text that tells this node from the machine's others."""
        self.path = root.parent / LAST_SERVED / f"{hashlib.sha256(node.encode()).hexdigest()[:32]}.json"
        self._data_dir = os.path.abspath(data_dir) if data_dir else ""
        self._spans = _read(self.path)[1]
        self._lock = threading.Lock()
        _running.add(self)

    def note(self, role: str, claim: FileClaim) -> None:
        """Replace the spans that the node needs for `role`. On a full disk they are kept only while it runs."""
        names = sorted({f"{span.parent.name}/{span.stem}" for span in claim.spans})
        with self._lock, suppress(OSError):
            if names or self._spans.get(role):
                self._spans[role] = names
                record = {"version": VERSION, "data_dir": self._data_dir, "spans": self._spans}
                atomic_file.replace(self.path, json.dumps(record).encode())

    def close(self) -> None:
        _running.discard(self)


_running: "weakref.WeakSet[LastServed]" = weakref.WeakSet()
"""The records of the nodes in this process."""


def _read(record: Path) -> tuple[str, dict[str, list[str]]]:
    """Return a record's data directory, and its spans by role. One that is missing or damaged has none."""
    with suppress(OSError, ValueError, TypeError, KeyError, AttributeError):
        content = json.loads(record.read_bytes())
        return str(content["data_dir"]), {role: [str(name) for name in names] for role, names in content["spans"].items()}
    return "", {}


def _records(root: Path) -> list[Path]:
    return list(filter(Kind.LAST_SERVED.owns, (root.parent / LAST_SERVED).glob("*")))


def has_records(root: Path) -> bool:
    return bool(_records(root))


def forget_orphans(root: Path) -> None:
    """Delete the records of nodes that seem to be gone for good."""
    for record in _records(root):
        with suppress(OSError):
            if not os.path.isdir(_read(record)[0]) and time.time() - record.stat().st_mtime > ORPHAN_SECONDS:
                delete([record], Kind.LAST_SERVED, "its node has no data directory, and has not started for a long time")


def is_claimed(span: Path) -> bool:
    """Return whether a running process builds or needs the span."""
    return any(Lease.is_held(span.with_suffix(suffix)) for suffix in LOCK_SUFFIXES)


def last_used(span: Path) -> float:
    """Return the Unix time at which a process last released the span. Raises ValueError or OSError if it is gone."""
    return max(lock.stat().st_mtime for lock in map(span.with_suffix, LOCK_SUFFIXES) if lock.exists())


def files_of(span: Path) -> list[Path]:
    return [span.with_suffix(suffix) for suffix in DATA_SUFFIXES]


def unused_spans(root: Path, *, for_download: bool = False) -> list[tuple[Path, int]]:
    """Return the lock file and the bytes of each span that is not in use, the least recently used first.

    Space `for_download` may also be freed from what this process's node last served: it claims what it still needs.
    """
    own = {record.path for record in _running} if for_download else set()
    kept = {root / name for record in _records(root) if record not in own for name in _names_in(record)}
    found = []
    for lock in root.glob("*/*.lock"):
        with suppress(OSError, ValueError):  # removed concurrently
            is_ours = Kind.SPAN.owns(lock) and not lock.parent.is_symlink()
            if is_ours and lock.with_suffix("") not in kept and not is_claimed(lock):
                found.append((last_used(lock), lock, sum(path.stat().st_size for path in files_of(lock) if path.exists())))
    return [(lock, nbytes) for _, lock, nbytes in sorted(found)]


def _names_in(record: Path) -> Iterator[str]:
    for names in _read(record)[1].values():
        yield from names


def delete_spans(spans: Sequence[Path], reason: str) -> bool:
    """Delete all of the spans and return True, or none if a running process needs one. Raises OSError."""
    if any(map(is_claimed, spans)):  # Taking a lock would count as a use.
        return False
    with ExitStack() as cleanup:
        leases = []
        for lock in (span.with_suffix(suffix) for span in spans for suffix in LOCK_SUFFIXES):
            if (lease := Lease.try_take(lock)) is None:
                return False
            cleanup.callback(lease.close)
            leases.append(lease)
        delete([path for span in spans for path in files_of(span)], Kind.SPAN, reason)
        for lease in reversed(leases):
            with suppress(OSError):  # On Windows, a process that is about to build the span again has it open.
                lease.remove()
    for folder in {span.parent for span in spans}:
        delete_span_folder(folder)
    return True


def delete_span_folder(folder: Path) -> None:
    """Delete a folder that has no span left. If the user has put files into it, they and the folder stay."""
    with suppress(OSError):
        own = list(filter(Kind.SPAN.owns, folder.iterdir()))
        if not any(path.suffix in LOCK_SUFFIXES for path in own):
            delete(own, Kind.SPAN, "no layers of its model are left")
            delete_if_empty(folder)
