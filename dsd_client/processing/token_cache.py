"""The token ids of recently tokenized texts. A chat resends its whole history with every turn."""

import sys
import threading
from array import array
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

MAX_CACHE_BYTES = 64 << 20
"""The limit for all callers together. A conversation of 100,000 tokens takes about 1 MB."""
ENTRY_BYTES = 256
"""The memory of an entry besides its strings and ids."""

Key = tuple[str, str, bool]
"""The caller, the text, and whether that continues another text."""


class _Entries:
    """A thread-safe map that evicts the least recently used entries beyond MAX_CACHE_BYTES."""

    def __init__(self) -> None:
        self.nbytes = 0
        self._entries = OrderedDict[Key, tuple[Sequence[int], int]]()
        self._lock = threading.Lock()

    def get(self, key: Key) -> Sequence[int] | None:
        with self._lock:
            if key not in self._entries:
                return None
            self._entries.move_to_end(key)
            return self._entries[key][0]

    def put(self, key: Key, tokens: Sequence[int]) -> None:
        packed = array("i", tokens)
        nbytes = ENTRY_BYTES + sum(map(sys.getsizeof, (*key, packed)))
        with self._lock:
            if key in self._entries or nbytes > MAX_CACHE_BYTES:
                return
            self._entries[key] = packed, nbytes
            self.nbytes += nbytes
            while self.nbytes > MAX_CACHE_BYTES:
                _, (_, freed) = self._entries.popitem(last=False)
                self.nbytes -= freed


@dataclass(frozen=True, slots=True)
class TokenCache:
    """One caller's texts, for one tokenizer. No entry serves two callers, since response times would reveal their prompts."""

    _caller: str = ""
    _entries: _Entries = field(default_factory=_Entries)

    def of(self, caller: str) -> "TokenCache":
        """Return the cache of `caller`, which counts towards the same limit."""
        return replace(self, _caller=caller)

    @property
    def nbytes(self) -> int:
        """The memory of all callers' entries."""
        return self._entries.nbytes

    def tokens(self, text: str, encode: Callable[[str], Sequence[int]], *, continues: bool = False) -> Sequence[int]:
        """Return the cached ids of `text`, or else `encode(text)`. A text that `continues` another has ids of its own."""
        key = self._caller, text, continues
        if (tokens := self._entries.get(key)) is None:
            tokens = encode(text)
            self._entries.put(key, tokens)
        return tokens
