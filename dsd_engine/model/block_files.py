"""The files of the prefix cache on disk: blocks of a KV cache, encrypted and decrypted on a thread of their own.

A file is a block's ciphertext under AES-256-GCM, of the same size. Each has a random key, which only its prefix's entry holds.
"""

import mmap
import os
import secrets
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Generic, TypeVar, overload

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from numpy.typing import NDArray

from dsd_core.errors import DsdError, InvalidWeights, OutOfCapacity, StorageFull, UsageError
from dsd_core.system import atomic_file
from dsd_engine.model.host_memory import available_bytes, private_block

Result = TypeVar("Result")
Bytes = NDArray[np.uint8]

LOWEST_PRIORITY = 19
KEY_BYTES = 32
NONCE = bytes(12)
"""The nonce can be constant, since a key encrypts one block once."""
CHUNK_BYTES = 256 << 10
"""The cipher takes this much at a time. That fits in the CPU's cache, and holds the GIL for about 0.1 ms."""


@dataclass(frozen=True, slots=True)
class BlockFile:
    """Where a block lies, and what it must contain."""

    path: str
    nbytes: int
    seal: str = field(repr=False)
    """The key of its ciphertext and then the authentication tag, in hex."""


def write_blocks(blocks: Iterable[tuple[str, NDArray[Any]]]) -> list[BlockFile]:
    """Encrypt each contiguous array into an owner-only file. Raises StorageFull or UsageError."""
    if sys.platform == "linux":  # Only there does it apply to the thread alone. Passes then keep their cores.
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), LOWEST_PRIORITY)
    files = []
    for path, array in blocks:
        data = array.reshape(-1).view(np.uint8).data
        try:
            with atomic_file.writing(Path(path), is_private=True, sweeps=False) as file:
                seal = _encrypt(data, file)
        except OSError as error:
            raise write_error(Path(path), error) from None
        files.append(BlockFile(path, data.nbytes, seal))
    return files


def _encrypt(data: memoryview, file: BinaryIO) -> str:
    """Write the ciphertext of `data`, and return its seal."""
    key = secrets.token_bytes(KEY_BYTES)
    encryptor = Cipher(algorithms.AES(key), modes.GCM(NONCE)).encryptor()
    for start in range(0, data.nbytes, CHUNK_BYTES):
        file.write(encryptor.update(data[start : start + CHUNK_BYTES]))
    encryptor.finalize()
    return (key + encryptor.tag).hex()


def write_error(path: Path, error: OSError) -> DsdError:
    kind = StorageFull if error.errno in StorageFull.NUMBERS else UsageError
    return kind(f"cannot write to {path.parent}: {error.strerror}", "make room there", "set --prefix-cache-disk 0")


def read_blocks(files: Sequence[BlockFile]) -> Sequence[Bytes]:
    """Return the verified plaintext of each file. Raises InvalidWeights if one is missing or differs, and OutOfCapacity."""
    if fits_in_host_memory(sum(file.nbytes for file in files)):
        return [_read(file) for file in files]
    mapped = _MappedBlocks([(file, _map(file)) for file in files])
    for _ in mapped:  # Damage must show now, while it only means a miss.
        pass
    return mapped


def fits_in_host_memory(nbytes: int) -> bool:
    free = available_bytes()
    return free is None or nbytes <= free


class _MappedBlocks(Sequence[Bytes]):
    """Blocks that exceed the available memory. Each access decrypts one from pages that the operating system can drop."""

    def __init__(self, mapped: Sequence[tuple[BlockFile, memoryview]]) -> None:
        self._mapped = mapped

    def __len__(self) -> int:
        return len(self._mapped)

    @overload
    def __getitem__(self, index: int) -> Bytes: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[Bytes]: ...

    def __getitem__(self, index: int | slice) -> Bytes | Sequence[Bytes]:
        if isinstance(index, slice):
            return _MappedBlocks(self._mapped[index])
        file, ciphertext = self._mapped[index]
        return _decrypt(file, lambda start: ciphertext[start : start + CHUNK_BYTES])


def _read(file: BlockFile) -> Bytes:
    with _opened(file) as stream:
        return _decrypt(file, lambda _: stream.read(CHUNK_BYTES))


def _map(file: BlockFile) -> memoryview:
    with _opened(file) as stream:
        return memoryview(mmap.mmap(stream.fileno(), file.nbytes, access=mmap.ACCESS_READ) if file.nbytes else b"")


@contextmanager
def _opened(file: BlockFile) -> Iterator[BinaryIO]:
    path = Path(file.path)
    try:
        if not path.is_file() or path.stat().st_size != file.nbytes:  # Opening a named pipe would never return.
            raise _damaged(file)
        with path.open("rb") as stream:
            yield stream
    except (OSError, ValueError):
        raise _damaged(file) from None


def _decrypt(file: BlockFile, chunk_at: Callable[[int], bytes | memoryview]) -> Bytes:
    """Return a file's verified plaintext. `chunk_at` is asked for the ciphertext at each multiple of CHUNK_BYTES, in order."""
    try:
        block = np.frombuffer(private_block(max(1, file.nbytes)), np.uint8)[: file.nbytes]
    except OSError:
        raise OutOfCapacity("there is no memory to load a cached prefix", "close other programs") from None
    try:
        seal = bytes.fromhex(file.seal)
        decryptor = Cipher(algorithms.AES(seal[:KEY_BYTES]), modes.GCM(NONCE, seal[KEY_BYTES:])).decryptor()
        for start in range(0, file.nbytes, CHUNK_BYTES):
            block.data[start : start + CHUNK_BYTES] = decryptor.update(chunk_at(start))
        decryptor.finalize()
    except (InvalidTag, ValueError):
        raise _damaged(file) from None
    return block


def _damaged(file: BlockFile) -> InvalidWeights:
    return InvalidWeights(f"{file.path} is missing or damaged", "its prefix will be prefilled again")


class Background(Generic[Result]):
    """A function that runs on a new thread, and whose outcome is polled."""

    def __init__(self, work: Callable[[], Result]) -> None:
        self._result: Result | None = None
        self._error: Exception | None = None
        threading.Thread(target=self._run, args=(work,), name="prefix cache files", daemon=True).start()

    def poll(self) -> Result | None:
        """Return the result, or None while the function runs. Raises its error."""
        if self._error is not None:
            raise self._error
        return self._result

    def _run(self, work: Callable[[], Result]) -> None:
        try:
            self._result = work()
        except MemoryError:
            self._error = OutOfCapacity("there is no memory to save or load a cached prefix", "close other programs")
        except Exception as error:
            self._error = error
