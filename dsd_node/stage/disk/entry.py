"""The file that describes one prefix on disk, formats `dsd-prefix-1` to `dsd-prefix-3`.

    b"dsd-prefix-1\\n" | SHA-256 of the rest, 32 bytes | one line of JSON | the tokens, little-endian uint32

The JSON names the span and the caller by their hashes, and each block by its file's name, size and SHA-256. So a block is
loaded only if the entry is intact, belongs to this span and this caller, and vouches for its every byte.
The versions differ only in what a backend's fields may hold (`SavedPrefix.version`). In all, `reuse` and
`prompt_tokens` are optional: they only steer eviction, and 0.8.0 ignores them.
"""

import hashlib
import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.decoding.prefix_hashes import GENERATION_PROMPT_TOKENS, HashedTokens
from dsd_core.model.prefix_archive import Block, SavedPrefix
from dsd_core.model.swapping import LONG_PREFIX_TOKENS
from dsd_core.prefix_cache.eviction import Reuse, Usage

MAGICS = {1: b"dsd-prefix-1\n", 2: b"dsd-prefix-2\n", 3: b"dsd-prefix-3\n"}
DIGEST_BYTES = 32
NAME = re.compile(r"[0-9a-f]{32}")
"""The form of a block's name, which therefore cannot lead out of the directory."""

Owner = tuple[str, str]
"""The hashes of a span and a caller."""


@dataclass(frozen=True, slots=True)
class StoredBlock:
    """The file of one block."""

    name: str
    nbytes: int
    sha256: str


@dataclass(slots=True, eq=False)
class Entry:
    """A prefix on disk. `files` has the file of each of `saved.blocks`."""

    span: str
    """A hash of the weights, the layers, the cache type and the build."""
    caller: str
    """A hash of the caller's identity and tag."""
    text: HashedTokens
    saved: SavedPrefix
    files: tuple[StoredBlock, ...]
    used_at: float = 0.0
    """The Unix time of its last use, which is its file's modification time."""
    prompt_tokens: int = 0
    """How many of its tokens precede its last answer. It is 0 if unknown."""
    reuse: Reuse = Reuse.NONE

    @property
    def owner(self) -> Owner:
        return self.span, self.caller

    @property
    def usage(self) -> Usage:
        return Usage(len(self.text), sum(file.nbytes for file in self.files), self.used_at, self.reuse)

    def is_superseded_by(self, text: HashedTokens) -> bool:
        """Return whether `text` continues this entry, or is a longer turn that has dropped only its last answer."""
        return text.starts_with(self.text.head(self.stem) if len(text) > len(self.text) else self.text)

    @property
    def stem(self) -> int:
        """The leading tokens that a next turn repeats, even if it drops the last answer of a long conversation."""
        return self.prompt_tokens - GENERATION_PROMPT_TOKENS if self.prompt_tokens >= LONG_PREFIX_TOKENS else len(self.text)

    @property
    def name(self) -> str:
        return _name(self.span, self.caller, _token_bytes(self.text.tokens))


def block_names(span: str, caller: str, tokens: NDArray[np.int64], blocks: Sequence[Block]) -> Iterator[str]:
    """Yield the name of each block. Prefixes of one span and caller share a block if their tokens agree up to its end."""
    digests, running, hashed = {}, hashlib.sha256(), 0
    for stop in sorted({block.stop for block in blocks}):
        running.update(_token_bytes(tokens[hashed:stop]))
        digests[stop], hashed = running.digest(), stop
    for block in blocks:
        yield _name(span, caller, f"{block.kind} {block.start} ".encode() + digests[block.stop])


def encode(entry: Entry) -> bytes:
    saved = entry.saved
    described = {
        "span": entry.span,
        "caller": entry.caller,
        "min_length": saved.min_length,
        "is_divisible": saved.is_divisible,
        "fields": saved.fields,
        "blocks": [
            [block.kind, block.start, block.stop, file.name, file.nbytes, file.sha256]
            for block, file in zip(saved.blocks, entry.files, strict=True)
        ],
    }
    optional = {"reuse": int(entry.reuse), "prompt_tokens": entry.prompt_tokens}
    described |= {name: value for name, value in optional.items() if value}
    body = json.dumps(described, default=np.generic.item).encode() + b"\n" + _token_bytes(entry.text.tokens)
    return MAGICS[saved.version] + hashlib.sha256(body).digest() + body


def decode(content: bytes) -> Entry | None:
    """Return the entry, or None if the content is damaged or of another format."""
    version = next((version for version, magic in MAGICS.items() if content.startswith(magic)), None)
    _, _, rest = content.partition(b"\n")
    digest, body = rest[:DIGEST_BYTES], rest[DIGEST_BYTES:]
    if version is None or hashlib.sha256(body).digest() != digest:
        return None
    line, _, packed = body.partition(b"\n")
    try:
        described, tokens = json.loads(line), np.frombuffer(packed, "<u4").astype(np.int64)
        rows = described["blocks"]
        blocks = tuple(Block(str(kind), int(start), int(stop), int(nbytes)) for kind, start, stop, _, nbytes, _ in rows)
        files = tuple(StoredBlock(str(name), int(nbytes), str(sha256)) for *_, name, nbytes, sha256 in rows)
        min_length, is_divisible = int(described["min_length"]), bool(described["is_divisible"])
        saved = SavedPrefix(len(tokens), blocks, min_length, is_divisible, dict(described["fields"]), version)
        entry = Entry(str(described["span"]), str(described["caller"]), HashedTokens(tokens), saved, files)
        entry.reuse = Reuse(described.get("reuse", Reuse.NONE))
        entry.prompt_tokens = min(max(0, int(described.get("prompt_tokens", 0))), len(tokens))
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
        return None
    is_sound = all(0 <= block.start < block.stop <= len(tokens) and block.nbytes >= 0 for block in blocks)
    return entry if blocks and is_sound and all(NAME.fullmatch(file.name) for file in files) else None


def _token_bytes(tokens: NDArray[np.int64]) -> bytes:
    return tokens.astype("<u4").tobytes()


def _name(span: str, caller: str, content: bytes) -> str:
    return hashlib.sha256(f"{span} {caller} ".encode() + content).hexdigest()[:32]
