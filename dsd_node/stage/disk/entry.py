"""The file that describes one prefix on disk, format `dsd-prefix-5`.

    b"dsd-prefix-5\\n" | SHA-256 of the rest, 32 bytes | the header, one line of JSON | nonce, 12 bytes | the encrypted body

The header has what a node needs to evict the entry, to remove it with its chat, and to tell whether a prompt can use it:
the fields of `Header`. The body is one line of JSON with each block's place and key, and then the tokens as little-endian
uint32. It is encrypted with AES-256-GCM under the entry's key, which also authenticates the header.

The key is that of a saved chat, or else of the caller. It comes with each request, and is never stored. File names and marks
are HMACs under it, so they confirm no guess of a prompt. A block is loaded only if the entry is intact, belongs to this span
and this key, and vouches for its every byte.
"""

import hashlib
import hmac
import json
import re
import secrets
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from numpy.typing import NDArray

from dsd_core.prefix_cache.eviction import PrefixUsage, Reuse
from dsd_core.speculation.prefix_hashes import GENERATION_PROMPT_TOKENS, HashedTokens
from dsd_engine.model.prefix_archive import CHECKPOINT_LENGTHS, Block, SavedPrefix
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS

MAGIC = b"dsd-prefix-5\n"
PLAIN_MAGICS = (b"dsd-prefix-1\n", b"dsd-prefix-2\n", b"dsd-prefix-3\n")
"""The formats of releases up to 0.12.0, which encrypted nothing."""
DIGEST_BYTES = 32
NONCE_BYTES = 12
MARK_BYTES = 8
"""A collision of marks costs only a needless decryption."""
NAME = re.compile(r"[0-9a-f]{32}")
"""The form of a file's name, which therefore cannot lead out of the directory."""
_MALFORMED = (ValueError, TypeError, KeyError, OverflowError, RecursionError)

Owner = tuple[str, str]
"""The hashes of a span and a caller. The budget is shared fairly among them."""
Keyring = tuple[str, str]
"""The hashes of a span and a key. Only entries of the same one share blocks."""


@dataclass(frozen=True, slots=True)
class PrefixOrigin:
    """Whose a prefix is."""

    caller: str = ""
    """A hash of the caller. Without one, each key counts as a caller."""
    chat: str = ""
    """The id of its saved chat, if any."""


NO_ORIGIN = PrefixOrigin()


@dataclass(frozen=True, slots=True)
class StoredBlock:
    """The file of one block."""

    name: str
    nbytes: int
    seal: str = field(default="", repr=False)
    """The block's seal, as in `BlockFile`. It is empty until the block is written, and while its entry is locked."""


@dataclass(slots=True, eq=False, kw_only=True)
class Header:
    """The metadata of a prefix on disk that a node can read without its key."""

    span: str
    """A hash of the weights, the layers, the cache type and the build."""
    key_hash: str
    origin: PrefixOrigin = NO_ORIGIN
    name: str
    length: int
    """The number of its tokens."""
    prompt_tokens: int = 0
    """How many of its tokens precede its last answer. It is 0 if unknown."""
    outline: SavedPrefix
    """The prefix's description without any blocks, which tells from which of its tokens a session can start."""
    marks: bytes
    """MARK_BYTES for each of its prefix hashes."""
    files: tuple[StoredBlock, ...]
    used_at: float = 0.0
    """The Unix time of its last use, which is its file's modification time."""
    reuse: Reuse = Reuse.NONE

    @property
    def owner(self) -> Owner:
        return self.span, self.origin.caller or self.key_hash

    @property
    def keyring(self) -> Keyring:
        return self.span, self.key_hash

    @property
    def stem(self) -> int:
        """The leading tokens that a next turn repeats, even if it drops the last answer of a long conversation."""
        return self.prompt_tokens - GENERATION_PROMPT_TOKENS if self.prompt_tokens >= LONG_PREFIX_TOKENS else self.length

    @property
    def usage(self) -> PrefixUsage:
        return PrefixUsage(self.length, sum(file.nbytes for file in self.files), self.used_at, self.reuse)


@dataclass(slots=True, eq=False, kw_only=True)
class PrefixEntry(Header):
    """A prefix on disk whose key is known. `files` has the file of each of `saved.blocks`."""

    key: bytes = field(repr=False)
    text: HashedTokens
    saved: SavedPrefix

    @classmethod
    def of(cls, span: str, key: bytes, text: HashedTokens, saved: SavedPrefix, files: tuple[StoredBlock, ...]) -> "PrefixEntry":
        name = _name(span, key, b"entry " + _token_bytes(text.tokens))
        outline = _outline(len(text), saved.min_length, saved.fields.get(CHECKPOINT_LENGTHS, (0, 0)))
        marks = b"".join(_mark(key, block) for block in text.blocks)
        return cls(
            span=span, key_hash=key_hash(key), name=name, length=len(text), outline=outline, marks=marks, files=files,
            key=key, text=text, saved=saved,
        )  # fmt: skip

    def is_superseded_by(self, text: HashedTokens) -> bool:
        """Return whether `text` continues this entry, or is a longer turn that has dropped only its last answer."""
        return text.starts_with(self.text.head(self.stem) if len(text) > len(self.text) else self.text)


def key_hash(key: bytes) -> str:
    """Return the name under which the entries with this key are stored."""
    return _derive(key, b"key").hex()


def shared_blocks(key: bytes, hashes: Sequence[bytes]) -> Callable[[Header], int]:
    """Return a function that counts the leading prefix `hashes` that an entry with this key has too, without decrypting it."""

    @cache
    def mark(index: int) -> bytes:
        return _mark(key, hashes[index])

    def count(header: Header) -> int:
        both = range(min(len(hashes), len(header.marks) // MARK_BYTES))  # Hashes are chained, so a bisection will do.
        return bisect_left(both, True, key=lambda index: not header.marks.startswith(mark(index), index * MARK_BYTES))

    return count


def block_names(span: str, key: bytes, tokens: NDArray[np.int64], blocks: Sequence[Block]) -> Iterator[str]:
    """Yield the name of each block. Prefixes of one span and key share a block if their tokens agree up to its end."""
    digests, running, hashed = {}, hashlib.sha256(), 0
    for stop in sorted({block.stop for block in blocks}):
        running.update(_token_bytes(tokens[hashed:stop]))
        digests[stop], hashed = running.digest(), stop
    for block in blocks:
        yield _name(span, key, f"block {block.kind} {block.start} ".encode() + digests[block.stop])


def encode(entry: PrefixEntry) -> bytes:
    saved = entry.saved
    public = {
        "span": entry.span,
        "key_hash": entry.key_hash,
        "caller": entry.origin.caller,
        "chat": entry.origin.chat,
        "name": entry.name,
        "length": entry.length,
        "prompt_tokens": entry.prompt_tokens,
        "min_length": saved.min_length,
        "checkpoint_lengths": entry.outline.fields[CHECKPOINT_LENGTHS],
        "reuse": int(entry.reuse),
        "marks": entry.marks.hex(),
        "files": [[file.name, file.nbytes] for file in entry.files],
    }
    private = {
        "is_divisible": saved.is_divisible,
        "fields": saved.fields,
        "blocks": [[each.kind, each.start, each.stop, file.seal] for each, file in zip(saved.blocks, entry.files, strict=True)],
    }
    header = _json(public)
    body = _json(private) + b"\n" + _token_bytes(entry.text.tokens)
    nonce = secrets.token_bytes(NONCE_BYTES)
    rest = header + b"\n" + nonce + _cipher(entry.key).encrypt(nonce, body, header)
    return MAGIC + hashlib.sha256(rest).digest() + rest


def decode_header(content: bytes) -> Header | None:
    """Return an entry's header, or None if the content is damaged or of another format."""
    digest, rest = content[len(MAGIC) :][:DIGEST_BYTES], content[len(MAGIC) + DIGEST_BYTES :]
    if not content.startswith(MAGIC) or hashlib.sha256(rest).digest() != digest:
        return None
    try:
        public = json.loads(rest.partition(b"\n")[0])
        length = int(public["length"])
        header = Header(
            span=str(public["span"]),
            key_hash=str(public["key_hash"]),
            origin=PrefixOrigin(str(public["caller"]), str(public["chat"])),
            name=str(public["name"]),
            length=length,
            prompt_tokens=min(max(0, int(public["prompt_tokens"])), length),
            outline=_outline(length, public["min_length"], public["checkpoint_lengths"]),
            marks=bytes.fromhex(public["marks"]),
            files=tuple(StoredBlock(str(name), int(nbytes)) for name, nbytes in public["files"]),
            reuse=Reuse(public["reuse"]),
        )
    except _MALFORMED:
        return None
    is_sound = all(NAME.fullmatch(file.name) and file.nbytes >= 0 for file in header.files)
    return header if header.files and header.length > 0 and is_sound else None


def decode(content: bytes, key: bytes) -> PrefixEntry | None:
    """Return the entry, or None if the content is damaged, of another format, or encrypted under another key."""
    if (header := decode_header(content)) is None:
        return None
    public, _, encrypted = content[len(MAGIC) + DIGEST_BYTES :].partition(b"\n")
    try:
        body = _cipher(key).decrypt(encrypted[:NONCE_BYTES], encrypted[NONCE_BYTES:], public)
        line, _, packed = body.partition(b"\n")
        private = json.loads(line)
        tokens = np.frombuffer(packed, "<u4").astype(np.int64)
        rows = list(zip(private["blocks"], header.files, strict=True))
        blocks = tuple(Block(str(kind), int(start), int(stop), file.nbytes) for (kind, start, stop, _), file in rows)
        files = tuple(StoredBlock(file.name, file.nbytes, str(seal)) for (*_, seal), file in rows)
        min_length, is_divisible = header.outline.min_length, bool(private["is_divisible"])
        saved = SavedPrefix(len(tokens), blocks, min_length, is_divisible, dict(private["fields"]))
    except (InvalidTag, *_MALFORMED):
        return None
    entry = PrefixEntry.of(header.span, key, HashedTokens(tokens), saved, files)
    entry.origin, entry.reuse, entry.prompt_tokens = header.origin, header.reuse, header.prompt_tokens
    return entry if all(0 <= block.start < block.stop <= len(tokens) for block in blocks) else None


def _outline(length: int, min_length: int, checkpoint_lengths: Sequence[int]) -> SavedPrefix:
    fewest, most = checkpoint_lengths
    return SavedPrefix(length, (), int(min_length), fields={CHECKPOINT_LENGTHS: (int(fewest), int(most))})


def _mark(key: bytes, prefix_hash: bytes) -> bytes:
    return _derive(key, b"mark " + prefix_hash)[:MARK_BYTES]


def _json(value: object) -> bytes:
    return json.dumps(value, default=np.generic.item).encode()


def _token_bytes(tokens: NDArray[np.int64]) -> bytes:
    return tokens.astype("<u4").tobytes()


def _derive(key: bytes, purpose: bytes) -> bytes:
    return hmac.digest(key, MAGIC + purpose, hashlib.sha256)


def _cipher(key: bytes) -> AESGCM:
    return AESGCM(_derive(key, b"cipher"))


def _name(span: str, key: bytes, content: bytes) -> str:
    return _derive(key, f"name {span} ".encode() + content).hex()[:32]
