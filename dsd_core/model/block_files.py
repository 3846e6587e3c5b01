"""The files of the prefix cache on disk: blocks of a KV cache, written and verified on a thread of their own."""

import hashlib
import mmap
import os
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path
from typing import Any, Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from dsd_core import atomic_file
from dsd_core.errors import DsdError, InvalidWeights, OutOfCapacity, StorageFull, UsageError
from dsd_core.model.host_memory import available_bytes, private_block

Result = TypeVar("Result")
Bytes = NDArray[np.uint8]

LOWEST_PRIORITY = 19


@dataclass(frozen=True, slots=True)
class BlockFile:
    """Where a block lies, and what it must contain."""

    path: str
    nbytes: int
    sha256: str


def write_blocks(blocks: Iterable[tuple[str, NDArray[Any]]]) -> list[BlockFile]:
    """Write each contiguous array to an owner-only file. Raises StorageFull or UsageError."""
    if sys.platform == "linux":  # Only there does it apply to the thread alone. Passes then keep their cores.
        with suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), LOWEST_PRIORITY)
    files = []
    for path, array in blocks:
        data = array.reshape(-1).view(np.uint8).data
        try:
            with atomic_file.writing(Path(path), is_private=True) as file:
                file.write(data)
        except OSError as error:
            raise write_error(Path(path), error) from None
        files.append(BlockFile(path, data.nbytes, hashlib.sha256(data).hexdigest()))
    return files


def write_error(path: Path, error: OSError) -> DsdError:
    kind = StorageFull if error.errno in StorageFull.NUMBERS else UsageError
    return kind(f"cannot write to {path.parent}: {error.strerror}", "make room there", "set --prefix-cache-disk 0")


def read_blocks(files: Sequence[BlockFile]) -> list[Bytes]:
    """Return the verified bytes of each file. Raises InvalidWeights if one is missing or differs, and OutOfCapacity.

    If they exceed the available memory, the files are mapped, so that the operating system can drop their pages.
    """
    read = _read if fits_in_host_memory(sum(file.nbytes for file in files)) else _map
    blocks = []
    for file in files:
        block = None
        with suppress(OSError):
            if Path(file.path).is_file():  # Opening a named pipe would never return.
                with open(file.path, "rb") as stream:
                    block = read(stream, file.nbytes) if os.fstat(stream.fileno()).st_size == file.nbytes else None
        if block is None or hashlib.sha256(block.data).hexdigest() != file.sha256:
            raise InvalidWeights(f"{file.path} is missing or damaged", "its prefix will be prefilled again")
        blocks.append(block)
    return blocks


def fits_in_host_memory(nbytes: int) -> bool:
    free = available_bytes()
    return free is None or nbytes <= free


def _read(stream: BufferedReader, nbytes: int) -> Bytes:
    try:
        block = np.frombuffer(private_block(max(1, nbytes)), np.uint8)[:nbytes]
    except OSError:
        raise OutOfCapacity("there is no memory to load a cached prefix", "close other programs") from None
    stream.readinto(block.data)
    return block


def _map(stream: BufferedReader, nbytes: int) -> Bytes:
    if not nbytes:
        return np.empty(0, np.uint8)
    return np.frombuffer(mmap.mmap(stream.fileno(), nbytes, access=mmap.ACCESS_COPY), np.uint8)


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
