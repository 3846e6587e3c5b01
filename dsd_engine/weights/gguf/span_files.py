"""The disk cache of span files, shared by local nodes: built once, verified after any change, and kept within a budget.

    HF_HOME/dsd/spans/MANIFEST-SOURCE/10-20.gguf              layers 10:20, as llama.cpp loads them
                                      10-20.gguf.incomplete   the file under construction; resumed after an interruption
                                      10-20.sums              SHA-256 and name of each completely written tensor, and then
                                                              the stamp with which the file was last known to be intact
                                      10-20.lock              exclusive lock for building, verifying or deleting it
                                      10-20.served            shared lock of the processes that serve it
                                      8-20-HASH.gguf          only those tensors of 8:20 that no other file had
                                      8-20-HASH.link          layers 8:20, as references to other files (`span_links.py`)
                                      name                    the model's name, for `dsd models` and `dsd rm`
                                      base                    whose layers these are, if SOURCE has a head (`span_folders.py`)
                                      origin                  the hub's SOURCE, if these layers came from peers

SOURCE identifies the exact files that the span was cut from: a fine-tune can share its base model's manifest.

The builder takes the shared lock before it releases the exclusive one, so the file cannot be evicted in between. Serving
what is stored needs no write access.
`retention/in_use.py` decides which files are unused.
"""

import hashlib
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, TypeAlias

from huggingface_hub import constants

from dsd_core.errors import DsdError, InvalidWeights
from dsd_core.sizes import format_bytes
from dsd_core.system import atomic_file
from dsd_core.system.storage_errors import OTHER_HOME, DiskShortage, cannot_store
from dsd_engine.weights.gguf.cuts import SHORT_ROPE, Cut
from dsd_engine.weights.gguf.format import StoredFile, StoredTensor, lay_out, read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.span_folders import HASH_DIGITS, folders_of, note_sources
from dsd_engine.weights.gguf.weights import Place, Weights
from dsd_engine.weights.hub.file_stamp import STAMP_RESOLUTION_SECONDS, file_stamp
from dsd_engine.weights.retention import in_use
from dsd_engine.weights.retention.deletion import Kind, delete
from dsd_engine.weights.retention.in_use import NAME_FILE
from dsd_engine.weights.retention.lease import Lease

IDLE_SECONDS = 30 * 24 * 3600.0
"""Seconds for which an unused span file stays cached, so that a restart or a switch back need not download it again."""
MAX_IDLE_BYTES = 100 << 30
"""The disk budget of unused span files. It is also at most half of the space that would be free without them."""
VERIFY_CHUNK_BYTES = 1 << 20
"""Bytes read at a time during verification, few enough to stay in the CPU cache while they are hashed."""
_SUM = re.compile(r"([0-9a-f]{64})  (.+)")

Stored: TypeAlias = tuple[Place, str]
"""A tensor's place in a span file, and its checksum."""


def root() -> Path:
    return Path(constants.HF_HOME, "dsd", "spans")


def provide(
    directory: Path, span: range, cut: Cut, weights: Weights, progress: Callable[[int, int], None], what: str = ""
) -> tuple[Path, Lease]:
    """Build or verify a span file. Return its path, and a lease that prevents its eviction until closed.

    The source hash is appended to the name of `directory`. Raises StorageFull, which speaks of `what` or else of the layers,
    and propagates errors from reading the model.
    """
    path = path_of(directory, span, weights)
    with storage_errors(path, what):
        lease = provide_at(path, cut, weights, progress)
        tidy()
    return path, lease


def path_of(directory: Path, span: range, weights: Weights) -> Path:
    return directory.with_name(f"{directory.name}-{weights.source_hash[:HASH_DIGITS]}") / f"{span.start}-{span.stop}.gguf"


def variant(span: Path, key: bytes) -> Path:
    """Return the path of a part or a link that belongs to the same layers as `span`."""
    return span.with_stem("-".join([*span.stem.split("-")[:2], hashlib.sha256(key).hexdigest()[:12]]))


def stored_tensors(weights: Weights, directory: Path, suffix: str = ".gguf") -> Iterator[tuple[Path, dict[str, Stored]]]:
    """Yield the model's span files, whichever head they were stored with, each with the tensors of `weights` that it has."""
    for folder, names in folders_of(weights, directory.parent, directory.name.partition("-")[0]):
        for path in sorted(folder.path.glob(f"*{suffix}")):
            try:
                tensors = {name: stored for name, stored in tensors_in(path) if name in names}
            except (OSError, ValueError, DsdError):  # evicted meanwhile, or damaged
                continue
            yield path, tensors


def name_model(directory: Path, weights: Weights, name: str) -> None:
    """Note which model the spans of `directory` belong to. A failure only leaves them listed by their hash."""
    path = path_of(directory, range(0), weights).with_name(NAME_FILE)
    with suppress(OSError):
        if name and not path.exists():
            atomic_file.replace(path, name.encode(errors="replace") + b"\n")


def provide_at(path: Path, cut: Cut, weights: Weights, progress: Callable[[int, int], None]) -> Lease:
    """Build or verify the span file `path`, and return its lease. Raises OSError too."""
    with building(path):
        note_sources(weights, path.parent.parent)
        _SpanBuilder(path, cut, weights, progress).finish()
        return serving(path)


def building(path: Path) -> closing[Lease]:
    """Return a context in which no other process builds, verifies or deletes `path`."""
    return closing(Lease.take_to_read(path.with_suffix(".lock"), alone=True))


def serving(path: Path) -> Lease:
    """Return a lease that keeps `path` from being deleted."""
    return Lease.take_to_read(path.with_suffix(".served"), alone=False)


@contextmanager
def storage_errors(path: Path, what: str = "") -> Iterator[None]:
    """Raise StorageFull for the span of `path` in place of an OSError."""
    try:
        yield
    except OSError as error:
        layers = ":".join(path.stem.split("-")[:2])
        raise cannot_store(what or f"layers {layers}", root(), error, OTHER_HOME) from error


def is_begun(path: Path) -> bool:
    """Return whether a span file exists, whole or in part."""
    return path.exists() or path.with_suffix(".gguf.incomplete").exists()


def is_vouched_for(file: StoredFile) -> bool:
    """Return whether a span file is unchanged since it was last verified, and since it was opened. Raises OSError."""
    assert isinstance(file, LocalFile)
    is_verified = file.path.with_suffix(".sums").read_bytes().endswith(f" {file.stamp}\n".encode())
    return is_verified and file_stamp(file.path) == file.stamp


def distrust(path: Path) -> None:
    """Make the next load verify a span file, and fetch its damaged tensors again. Raises OSError."""
    with building(path), path.with_suffix(".sums").open("ab") as sums:
        sums.write(b"# damaged\n")


def is_intact(place: Place, checksum: str, on_read: Callable[[int], None] = lambda nbytes: None) -> bool:
    """Return whether a stored tensor has its checksum. Raises InvalidWeights if it cannot be read."""
    found = hashlib.sha256()
    for piece in place.pieces():
        found.update(piece)
        on_read(len(piece))
    return found.hexdigest() == checksum


def places_in(path: Path) -> dict[str, Place]:
    """Return the tensors of a span file by their names in it. Raises InvalidWeights."""
    file = LocalFile.open(path)
    return {name: Place(file, tensor) for name, tensor in read_header(file).tensors.items()}


def tensors_in(path: Path) -> Iterator[tuple[str, Stored]]:
    """Yield the tensors that have been written to a span file, finished or not, by their names in the full model."""
    span = path.name.partition(".")[0]
    first, checksums = int(span.partition("-")[0]), _checksums_in(path.with_name(f"{span}.sums"))
    for name, place in places_in(path).items():
        if name in checksums and name.startswith("blk."):
            _, layer, rest = name.split(".", 2)
            yield f"blk.{first + int(layer)}.{rest}", (place, checksums[name])
        elif name in checksums and name != SHORT_ROPE:  # which may hold the long factors
            yield name, (place, checksums[name])


def tidy() -> None:
    """Delete the unused span files that are too old, or beyond the disk budget."""
    remove_stale(IDLE_SECONDS)
    enforce_budget()


def remove_stale(idle_seconds: float) -> None:
    """Delete the unused span files that no process has built or served for `idle_seconds`."""
    for lock, _ in in_use.unused_spans(root()):
        with suppress(OSError, ValueError):  # removed concurrently, or still in use on Windows
            if (age := time.time() - in_use.last_used(lock)) >= idle_seconds:
                in_use.delete_spans([lock], f"unused for {age / (24 * 3600):.0f} days")


def enforce_budget() -> None:
    """Delete the least recently used of the unused span files, until the rest are within the disk budget."""
    if unused := in_use.unused_spans(root()):
        total = sum(nbytes for _, nbytes in unused)
        budget = min(MAX_IDLE_BYTES, (total + shutil.disk_usage(root()).free) // 2)
        _evict(unused, total - budget, f"unused layers may take {format_bytes(budget)} on this disk")


def _evict(unused: Iterable[tuple[Path, int]], nbytes: int, reason: str) -> None:
    """Delete span files in the given order, until `nbytes` have been freed."""
    for lock, size in unused:
        if nbytes <= 0:
            return
        with suppress(OSError):  # removed concurrently, or still in use on Windows
            nbytes -= size if in_use.delete_spans([lock], reason) else 0


def _resize(file: BinaryIO, nbytes: int) -> None:
    """Set a file's size without writing the new part."""
    if sys.platform == "win32":
        from dsd_core.system.windows import kernel

        kernel.set_file_size(file.fileno(), nbytes)
    else:
        file.truncate(nbytes)


def _start_writeback(file: BinaryIO, tensor: StoredTensor) -> None:
    """Flush a tensor, and have the disk write it while the next is downloaded, instead of all at the final fsync."""
    file.flush()
    if sys.platform == "linux":  # On dirty pages this advice only starts the writeback. They stay cached.
        with suppress(OSError):
            os.posix_fadvise(file.fileno(), tensor.start, tensor.nbytes, os.POSIX_FADV_DONTNEED)


def _checksums_in(sums: Path) -> dict[str, str]:
    lines = map(_SUM.fullmatch, sums.read_text("utf-8", errors="replace").splitlines())
    return {line[2]: line[1] for line in lines if line}


class _SpanBuilder:
    """Builds, resumes or repairs one span file, reusing the tensors on disk whose checksums match."""

    def __init__(self, path: Path, cut: Cut, weights: Weights, progress: Callable[[int, int], None]) -> None:
        self._path, self._incomplete, self._sums = path, path.with_suffix(".gguf.incomplete"), path.with_suffix(".sums")
        self._layout = lay_out(cut.metadata, cut.tensors)
        self._sources = {name: piece.source for name, piece in cut.tensors.items() if piece.source}
        self._weights = weights
        self._progress = progress
        self._total = sum(self._layout.tensors[name].nbytes for name in self._sources)
        self._download_bytes = weights.download_bytes(self._sources.values())
        self._loaded = 0

    def finish(self) -> None:
        if self._path.exists() and self._sums.exists() and self._sums.read_bytes().endswith(self._stamp_line()):
            return self._report_progress(self._total)
        self._build()
        with suppress(OSError), self._sums.open("ab") as sums:  # On a read-only disk, each start verifies it again.
            sums.write(self._stamp_line())

    def _stamp_line(self) -> bytes:
        """Return the line that vouches for the file in its present state, as the span that is wanted."""
        wanted = hashlib.sha256(self._layout.header + repr(self._sources).encode()).hexdigest()
        return f"# intact {wanted} {file_stamp(self._path)}\n".encode()

    def _build(self) -> None:
        verified = self._verified_tensors()
        exists = self._path.exists()
        if exists and len(verified) == len(self._sources):
            return
        self._path.with_suffix(".lock").touch()  # A read-only disk fails here, and not for its lack of space.
        self._require_disk_space(self._total - self._loaded)
        self._weights.require_intact(source for name, source in self._sources.items() if name not in verified)
        aside = variant(self._path, b"another layout")
        if exists and not verified and self._sums.exists():  # Another release may have built it from the same tensors.
            self._move_to(aside)
        elif exists:
            os.replace(self._path, self._incomplete)
        try:
            self._write(verified)
        except OSError:  # the disk is probably full, so do not leave a partial file
            delete([self._incomplete, self._sums], Kind.SPAN, "it could not be written to its end")
            raise
        finally:
            self._weights.close()
        earlier = time.time() - STAMP_RESOLUTION_SECONDS  # so that even an immediate write changes the stamp
        os.utime(self._incomplete, (earlier, earlier))
        os.replace(self._incomplete, self._path)
        if aside.with_suffix(".lock").exists():
            in_use.delete_spans([aside], "it has been built anew")

    def _move_to(self, aside: Path) -> None:
        """Turn the file into an unfinished one, from which tensors are copied only if they match their checksums."""
        with building(aside):
            os.replace(self._path, aside.with_suffix(".gguf.incomplete"))
            os.replace(self._sums, aside.with_suffix(".sums"))

    def _verified_tensors(self) -> dict[str, str]:
        """Verify the tensors already on disk, and return the checksums of the intact ones by name."""
        path = self._path if self._path.exists() else self._incomplete
        if not path.exists() or not self._sums.exists():
            return {}
        with path.open("rb") as file:
            if file.read(len(self._layout.header)) != self._layout.header or path.stat().st_size != self._layout.nbytes:
                return {}
            sums = {name: checksum for name, checksum in _checksums_in(self._sums).items() if name in self._sources}
            return {name: checksum for name, checksum in sums.items() if self._verify(file, name, checksum)}

    def _verify(self, file: BinaryIO, name: str, checksum: str) -> bool:
        tensor, found = self._layout.tensors[name], hashlib.sha256()
        file.seek(tensor.start)
        for start in range(0, tensor.nbytes, VERIFY_CHUNK_BYTES):
            found.update(file.read(min(VERIFY_CHUNK_BYTES, tensor.nbytes - start)))
        if found.hexdigest() != checksum:
            return False
        self._report_progress(tensor.nbytes)
        return True

    def _require_disk_space(self, nbytes: int) -> None:
        if (missing := nbytes - shutil.disk_usage(self._path.parent).free) > 0:
            unused = in_use.unused_spans(root(), for_download=True)
            if sum(size for _, size in unused) >= missing:  # Otherwise they would be lost for nothing.
                _evict(unused, missing, "it was unused, and a download needs the space")
        free = shutil.disk_usage(self._path.parent).free
        if nbytes > free:
            raise DiskShortage(self._path.parent, nbytes, free)

    def _write(self, verified: Mapping[str, str]) -> None:
        """Write the missing tensors. Each checksum is recorded at once, so that an interrupted build can resume."""
        cached = self._tensors_elsewhere()
        self._weights.expect(source for name, source in self._sources.items() if name not in verified and source not in cached)
        self._download_bytes = self._weights.download_bytes(self._sources.values())  # Only now is it known what peers send.
        if not verified:
            # It is not truncated, since another process may have it mapped.
            delete([self._incomplete], Kind.SPAN, "nothing in it could be verified")
        with self._incomplete.open("r+b" if verified else "w+b") as file, self._sums.open("w", encoding="utf-8") as sums:
            sums.writelines(f"{checksum}  {name}\n" for name, checksum in verified.items())
            _resize(file, self._layout.nbytes)
            file.write(self._layout.header)
            for name in (name for name in self._sources if name not in verified):
                checksum = self._fill(file, name, cached.get(self._sources[name]))
                _start_writeback(file, self._layout.tensors[name])
                sums.write(f"{checksum}  {name}\n")
                sums.flush()
            os.fsync(file.fileno())  # or after a power cut the stamp could vouch for data that never reached the disk

    def _tensors_elsewhere(self) -> dict[str, Stored]:
        """Return the tensors in the model's other span files, and in downloads that were given up for other layers."""
        found: dict[str, Stored] = {}
        for suffix in (".gguf.incomplete", ".gguf"):
            for path, tensors in stored_tensors(self._weights, self._path.parent, suffix):
                if path != self._incomplete:
                    found |= tensors
        return found

    def _fill(self, file: BinaryIO, name: str, cached: Stored | None) -> str:
        """Write a tensor and return its checksum. An intact copy in another span saves the download or conversion."""
        if cached is not None and cached[0].tensor.nbytes == self._layout.tensors[name].nbytes:
            (place, checksum), loaded = cached, self._loaded
            with suppress(InvalidWeights):  # evicted meanwhile
                if self._copy(file, name, place.pieces()) == checksum:
                    return checksum
            self._loaded = loaded
        return self._copy(file, name, self._weights.pieces(self._sources[name]))

    def _copy(self, file: BinaryIO, name: str, pieces: Iterable[bytes]) -> str:
        checksum = hashlib.sha256()
        file.seek(self._layout.tensors[name].start)
        for piece in pieces:
            file.write(piece)
            checksum.update(piece)
            self._report_progress(len(piece))
        return checksum.hexdigest()

    def _report_progress(self, nbytes: int) -> None:
        """Count `nbytes` of the span file, and report them as their share of the download."""
        self._loaded += nbytes
        self._progress(self._loaded * self._download_bytes // max(1, self._total), self._download_bytes)
