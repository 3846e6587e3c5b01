"""The client's index of the prefixes that stages have reported as cached.

Prefixes are isolated per caller, so that response times do not reveal other callers' prompts. Stages key them by the client's
identity and a tag. The tag differs for each caller and stage, so a stage cannot replay it elsewhere.
"""

import asyncio
import hashlib
import hmac
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_client.peers.contact import PeerName
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.prefix import common_prefix
from dsd_core.decoding.prefix_hashes import GENERATION_PROMPT_TOKENS
from dsd_core.decoding.prefix_tree import PrefixTree
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.model.swapping import LONG_PREFIX_TOKENS
from dsd_core.network import private_file

SECRET_FILE = "context_secret"
SECRET_BYTES = 32
"""Bytes of the secret that callers' tags are derived from."""
PREFIX_TTL_SECONDS = 1800.0
"""The lifetime of a prefix index entry, in seconds. No stage holds a prefix in memory for longer."""
DISK_TTL_SECONDS = 7 * 86_400.0
"""The same if all stages have a prefix cache on disk."""
MAX_INDEXED_PREFIXES = 256
"""The maximum number of indexed prefixes across all callers.

As on the stages, eviction removes the oldest prefix of the caller that has the most.
"""

PipelinePeers = tuple[PeerName, ...]
"""The names of a pipeline's stages, in order."""


@dataclass(frozen=True, slots=True, eq=False)
class _CachedPrefix:
    pipeline: PipelinePeers
    tokens: NDArray[np.uint32]
    until: float


@dataclass(slots=True)
class _CallersPrefixes:
    entries: dict[_CachedPrefix, None] = field(default_factory=dict)
    """Oldest first."""
    trees: dict[PipelinePeers, PrefixTree[_CachedPrefix]] = field(default_factory=dict)
    """The stem of an entry is its prompt, without what a chat template may drop with the answer."""


class PrefixIndex:
    """One caller's view of the client's index of cached prefixes."""

    def __init__(self, secret: bytes, caller: str = "", callers: dict[str, _CallersPrefixes] | None = None) -> None:
        """Create a view of `callers` for `caller`. Use `load` to create a new index."""
        self._secret = secret
        self._caller = caller
        self._callers = {} if callers is None else callers

    @classmethod
    def load(cls, data_dir: Path | None) -> "PrefixIndex":
        """Create an empty index with the tag secret stored in `data_dir`, so that later clients can reuse cached prefixes.

        Raise UsageError if the secret's file is readable by other users.
        """
        fresh = secrets.token_bytes(SECRET_BYTES)
        if data_dir is None:
            return cls(fresh)
        private_file.create_unless_full(data_dir / SECRET_FILE, fresh)
        return cls(private_file.read(data_dir / SECRET_FILE) or fresh)

    def of(self, caller: str) -> "PrefixIndex":
        return PrefixIndex(self._secret, caller, self._callers)

    def tag(self, peer: PeerId) -> bytes:
        """Return the tag under which `peer` caches this caller's prefixes."""
        return hmac.digest(self._secret, b"dsd-context-v1:" + public_bytes_of(peer) + self._caller.encode(), hashlib.sha256)

    def remember(self, pipeline: PipelinePeers, tokens: Sequence[TokenId], *, on_disk: bool = False) -> None:
        """Record that a pipeline has cached `tokens`, replacing the entries that they extend."""
        new = np.array(tokens, dtype=np.uint32)
        common = {text: common_prefix(text.tokens, new) for text in self._tree(pipeline).continued_by(new)}
        # The entry that a new one extends is its prompt.
        prompt_tokens = max((length for text, length in common.items() if length == len(text.tokens)), default=len(new))
        # Stages discard the last answer of a long prefix for a turn that leaves it out.
        replaced = [text for text, length in common.items() if length == len(text.tokens) or length >= LONG_PREFIX_TOKENS]
        self._drop(self._caller, replaced)
        entry = _CachedPrefix(pipeline, new, _now() + (DISK_TTL_SECONDS if on_disk else PREFIX_TTL_SECONDS))
        own = self._callers.setdefault(self._caller, _CallersPrefixes())
        own.entries[entry] = None
        own.trees.setdefault(pipeline, PrefixTree()).add(entry, new, prompt_tokens - GENERATION_PROMPT_TOKENS)
        held = {caller: len(each.entries) for caller, each in self._callers.items()}
        if sum(held.values()) > MAX_INDEXED_PREFIXES:
            largest = max(held, key=held.__getitem__)
            self._drop(largest, [next(iter(self._callers[largest].entries))])

    def known(self, prompt: Sequence[TokenId]) -> dict[PipelinePeers, int]:
        """Return the expected number of cached prompt tokens per pipeline.

        The last token is never counted, because it must be computed to get its verdict.
        """
        tokens, now, found = np.array(prompt[:-1], dtype=np.uint32), _now(), dict[PipelinePeers, int]()
        for pipeline, tree in self._callers.get(self._caller, _CallersPrefixes()).trees.items():
            alive = (length for length, texts in tree.matches(tokens) if any(text.until >= now for text in reversed(texts)))
            if length := next(alive, 0):
                found[pipeline] = length
        return found

    def follows_prompt(self, pipeline: PipelinePeers, prompt: Sequence[TokenId]) -> bool:
        """Return whether `prompt` starts with all of an earlier one, as a conversation's next turn does."""
        return any(text.until >= _now() for text in self._tree(pipeline).continued_by(np.array(prompt, dtype=np.uint32)))

    def forget(self, pipeline: PipelinePeers, tokens: Sequence[TokenId]) -> None:
        """Remove a pipeline's entries that start with `tokens`, after one of its stages evicted them or restarted."""
        self._drop(self._caller, list(self._tree(pipeline).starting_with(np.array(tokens, dtype=np.uint32))))

    def _tree(self, pipeline: PipelinePeers) -> PrefixTree[_CachedPrefix]:
        return self._callers.get(self._caller, _CallersPrefixes()).trees.get(pipeline) or PrefixTree()

    def _drop(self, caller: str, texts: Sequence[_CachedPrefix]) -> None:
        for text in texts:
            own = self._callers[caller]
            del own.entries[text]
            own.trees[text.pipeline].remove(text)
            if not own.trees[text.pipeline]:
                del own.trees[text.pipeline]
            if not own.entries:
                del self._callers[caller]


def _now() -> float:
    return asyncio.get_running_loop().time()
