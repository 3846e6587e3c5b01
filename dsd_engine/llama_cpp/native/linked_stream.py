"""Lets llama.cpp load a `LinkedFile`, through a C stream whose reads come here.

llama.cpp then loads as from any file, so repacking and offloading work as usual. Windows' C library has no such streams.
"""

import ctypes as C
import os
import sys
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any

from dsd_core.errors import InvalidWeights
from dsd_engine.weights.gguf.linked_file import SUFFIX, LinkedFile, LinkedReader

BUFFER_BYTES = 256 << 10
"""The C library copies all data through its buffer, so this stays within the CPU's cache. Each refill is one call to Python."""
FULLY_BUFFERED = 0
"""_IOFBF"""

_CookieRead = C.CFUNCTYPE(C.c_ssize_t, C.c_void_p, C.c_void_p, C.c_size_t)
_CookieSeek = C.CFUNCTYPE(C.c_int, C.c_void_p, C.POINTER(C.c_int64), C.c_int)
_BsdRead = C.CFUNCTYPE(C.c_int, C.c_void_p, C.c_void_p, C.c_int)
_BsdSeek = C.CFUNCTYPE(C.c_int64, C.c_void_p, C.c_int64, C.c_int)


class _CookieFunctions(C.Structure):
    """cookie_io_functions_t"""

    _fields_ = (("read", _CookieRead), ("write", C.c_void_p), ("seek", _CookieSeek), ("close", C.c_void_p))


def load_model(calls: Any, path: Path, params: Any) -> int | None:
    """Load a GGUF file or a linked file. Return None if llama.cpp fails. Raises InvalidWeights if a referenced file changed."""
    model: int | None
    if path.suffix != SUFFIX:
        model = calls.llama_model_load_from_file(os.fsencode(path), params)
        return model
    linked = LinkedFile.read(path)
    linked.require_unchanged()
    calls.declare({"llama_model_load_from_file_ptr": (C.c_void_p, C.c_void_p, type(params))})
    with closing(_Stream(linked)) as stream:
        model = calls.llama_model_load_from_file_ptr(stream.pointer, params)
    try:
        linked.require_unchanged()
        if stream.error:
            raise stream.error
    except InvalidWeights:
        if model is not None:
            calls.llama_model_free(model)
        raise
    return model


@cache
def can_stream() -> bool:
    """Return whether this platform's C library reads and seeks through our functions, by trying it."""
    if sys.platform == "win32":
        return False
    try:
        with closing(_Stream(LinkedFile(b"GGUF", 1 << 33, (), {}))) as stream:
            content, libc = C.create_string_buffer(3), _libc()
            libc.fseek(stream.pointer, C.c_long(0), os.SEEK_END)
            size = libc.ftell(stream.pointer)
            libc.fseek(stream.pointer, C.c_long(1), os.SEEK_SET)
            libc.fread(content, C.c_size_t(3), C.c_size_t(1), stream.pointer)
    except (OSError, AttributeError):
        return False
    return (size, content.raw) == (1 << 33, b"GUF")


@cache
def _libc() -> C.CDLL:
    libc = C.CDLL(None)
    libc.ftell.restype = C.c_long
    return libc


class _Stream:
    """An open `FILE *` for reading. No exception can cross the C code, so a failed read is kept in `error`."""

    def __init__(self, linked: LinkedFile) -> None:
        self.error: InvalidWeights | None = None
        self._size = linked.size
        self._reader = LinkedReader(linked)
        self._position = 0
        self._buffer = C.create_string_buffer(BUFFER_BYTES)
        libc = _libc()
        self._functions: Any
        if hasattr(libc, "fopencookie"):
            self._functions = _CookieFunctions(_CookieRead(self._read), None, _CookieSeek(self._seek_in_place), None)
            libc.fopencookie.restype = C.c_void_p
            self.pointer = C.c_void_p(libc.fopencookie(None, b"rb", self._functions))
        else:
            self._functions = read, seek = _BsdRead(self._read), _BsdSeek(self._seek)
            libc.funopen.restype = C.c_void_p
            self.pointer = C.c_void_p(libc.funopen(None, read, None, seek, None))
        if not self.pointer:
            raise MemoryError
        libc.setvbuf(self.pointer, self._buffer, FULLY_BUFFERED, C.c_size_t(BUFFER_BYTES))

    def close(self) -> None:
        _libc().fclose(self.pointer)
        self._reader.close()

    def _read(self, _: None, address: int, count: int) -> int:
        try:
            count = self._reader.read_into(memoryview((C.c_char * count).from_address(address)).cast("B"), self._position)
        except InvalidWeights as error:
            self.error = error
            return -1
        self._position += count
        return count

    def _seek(self, _: None, offset: int, whence: int) -> int:
        self._position = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size}[whence]
        return self._position

    def _seek_in_place(self, _: None, offset: Any, whence: int) -> int:
        offset[0] = self._seek(None, offset[0], whence)
        return 0
