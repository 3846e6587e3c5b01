"""The client's index of the prefixes that stages have reported as cached.

Prefixes are isolated per caller, so that response times do not reveal other callers' prompts. Stages key them by the client's
identity and a tag. The tag differs for each caller and stage, so a stage cannot replay it elsewhere.
"""

import asyncio
import hashlib
import hmac
import secrets
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_client.peers.contact import PeerName
from dsd_core.decoding.ids import TokenId
from dsd_core.decoding.prefix_hashes import GENERATION_PROMPT_TOKENS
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
    caller: str
    pipeline: PipelinePeers
    tokens: NDArray[np.uint32]
    until: float
    prompt_tokens: int
    """The length of the entry that it has replaced, which is its prompt once it has an answer."""

    def has_prompt_within(self, length: int) -> bool:
        return length >= self.prompt_tokens - GENERATION_PROMPT_TOKENS


class PrefixIndex:
    """One caller's view of the client's index of cached prefixes."""

    def __init__(self, secret: bytes, caller: str = "", texts: list[_CachedPrefix] | None = None) -> None:
        """Create a view of `texts` for `caller`. Use `load` to create a new index."""
        self._secret = secret
        self._caller = caller
        self._texts: list[_CachedPrefix] = [] if texts is None else texts
        """The indexed prefixes of all callers, oldest first."""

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
        return PrefixIndex(self._secret, caller, self._texts)

    def tag(self, peer: PeerId) -> bytes:
        """Return the tag under which `peer` caches this caller's prefixes."""
        return hmac.digest(self._secret, b"dsd-context-v1:" + public_bytes_of(peer) + self._caller.encode(), hashlib.sha256)

    def remember(self, pipeline: PipelinePeers, tokens: Sequence[TokenId], *, on_disk: bool = False) -> None:
        """Record that a pipeline has cached `tokens`, replacing the entries that they extend."""
        new = np.array(tokens, dtype=np.uint32)
        common = {text: _common_length(text.tokens, new) for text in self._own(pipeline)}
        extended = [text for text, length in common.items() if length == len(text.tokens)]
        prompt_tokens = max((len(text.tokens) for text in extended), default=len(new))
        # Stages discard the last answer of a long prefix for a turn that leaves it out.
        rewritten = [text for text, length in common.items() if length >= LONG_PREFIX_TOKENS and text.has_prompt_within(length)]
        self._drop([*{*extended, *rewritten}])
        until = _now() + (DISK_TTL_SECONDS if on_disk else PREFIX_TTL_SECONDS)
        self._texts.append(_CachedPrefix(self._caller, pipeline, new, until, prompt_tokens))
        if len(self._texts) > MAX_INDEXED_PREFIXES:
            most = Counter(text.caller for text in self._texts)
            self._drop([max(self._texts, key=lambda text: most[text.caller])])

    def known(self, prompt: Sequence[TokenId]) -> dict[PipelinePeers, int]:
        """Return the expected number of cached prompt tokens per pipeline.

        The last token is never counted, because it must be computed to get its verdict.
        """
        self._drop([text for text in self._texts if text.until < _now()])
        tokens, found = np.array(prompt[:-1], dtype=np.uint32), dict[PipelinePeers, int]()
        for text in self._own():
            if length := _common_length(text.tokens, tokens):
                found[text.pipeline] = max(length, found.get(text.pipeline, 0))
        return found

    def follows_prompt(self, pipeline: PipelinePeers, prompt: Sequence[TokenId]) -> bool:
        """Return whether `prompt` starts with all of an earlier one, as a conversation's next turn does."""
        tokens = np.array(prompt, dtype=np.uint32)
        return any(text.has_prompt_within(_common_length(text.tokens, tokens)) for text in reversed(self._own(pipeline)))

    def forget(self, pipeline: PipelinePeers, tokens: Sequence[TokenId]) -> None:
        """Remove a pipeline's entries that start with `tokens`, after one of its stages evicted them or restarted."""
        gone = np.array(tokens, dtype=np.uint32)
        self._drop([text for text in self._own(pipeline) if _common_length(text.tokens, gone) == len(gone)])

    def _own(self, pipeline: PipelinePeers | None = None) -> list[_CachedPrefix]:
        return [text for text in self._texts if text.caller == self._caller and pipeline in (None, text.pipeline)]

    def _drop(self, texts: Sequence[_CachedPrefix]) -> None:
        for text in texts:
            self._texts.remove(text)


def _common_length(one: NDArray[np.uint32], other: NDArray[np.uint32]) -> int:
    """Return the length of the common prefix of two token arrays."""
    length = min(len(one), len(other))
    differing = np.flatnonzero(one[:length] != other[:length])
    return int(differing[0]) if differing.size else length


def _now() -> float:
    return asyncio.get_running_loop().time()
