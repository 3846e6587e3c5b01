"""Range reads and integrity checks for a weight file on the local disk."""

from dataclasses import dataclass
from pathlib import Path

from dsd_core.errors import InvalidWeights
from dsd_engine.weights.gguf.format import MAGIC, damaged
from dsd_engine.weights.hub.checksums import blob_checksum, listed_checksum, require_intact
from dsd_engine.weights.hub.file_stamp import file_stamp, require_unchanged


@dataclass(frozen=True, slots=True)
class LocalFile:
    path: Path
    size: int
    stamp: str = ""
    """The file's `file_stamp` at the time it was opened."""

    @classmethod
    def open(cls, path: Path) -> "LocalFile":
        """Record a local file's size and stamp. Raises InvalidWeights if it is missing or inaccessible."""
        try:
            return cls(path, path.stat().st_size, file_stamp(path))
        except OSError as error:
            raise _unreadable(path, error) from error

    def __str__(self) -> str:
        return str(self.path)

    @property
    def is_here(self) -> bool:
        return True

    @property
    def checksum(self) -> str | None:
        """The file's expected SHA-256, from its blob name in the Ollama or hub cache or from SHA256SUMS; None if unknown."""
        of_ollama = self.path.name.removeprefix("sha256-")
        return (
            blob_checksum(self.path.with_name(of_ollama))
            or blob_checksum(self.path)
            or listed_checksum(self.path.parent, self.path.name)
        )

    @property
    def identity(self) -> str:
        """A cache key of path, stamp and expected checksum, so that a new checksum is verified even if a span is cached."""
        return f"{self.path.resolve()} {self.stamp or file_stamp(self.path)} {self.checksum}"

    def require_intact(self) -> None:
        """Raise InvalidWeights if the file fails its checksum, or has changed since it was opened."""
        if (checksum := self.checksum) is not None:
            require_intact(self.path, checksum)
        if self.stamp:
            require_unchanged(self.path, self.stamp)

    def beginning(self, count: int) -> bytes:
        return self.read(0, count)

    def sample(self, start: int, count: int) -> bytes:
        return self.read(start, count)

    def read(self, start: int, count: int) -> bytes:
        try:
            with self.path.open("rb", buffering=0) as file:
                file.seek(start)
                content = file.read(count)
        except OSError as error:
            raise _unreadable(self.path, error) from error
        if len(content) < count:
            raise damaged(str(self), "it became shorter while it was read")
        if self.stamp:
            require_unchanged(self.path, self.stamp)
        return content

    def close(self) -> None:
        """Do nothing, since each read opens and closes the file itself."""


def is_gguf(path: Path) -> bool:
    """Return whether a file starts with the GGUF magic bytes. Ollama's blobs have no extension to go by."""
    try:
        with path.open("rb") as file:
            return file.read(len(MAGIC)) == MAGIC
    except OSError:
        return False


def _unreadable(path: Path, error: OSError) -> InvalidWeights:
    return InvalidWeights(f"cannot read {path}: {error.strerror or error}", "check the file")
