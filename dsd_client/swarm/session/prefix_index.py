"""The client's index of the prefixes that stages have reported as cached.

Prefixes are isolated per caller, so that response times do not reveal other callers' prompts. Stages key them by the client's
identity and a tag. The tag differs for each caller and stage, so a stage cannot replay it elsewhere. So does the key under
which a stage encrypts the prefixes on its disk. That of a saved chat also depends on the chat's own secret.
"""

import hashlib
import hmac
import secrets
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dsd_client.swarm.conversation_options import ChatKey
from dsd_client.swarm.peers.contact import PeerName
from dsd_client.swarm.peers.stage import Stage
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.network import private_file
from dsd_core.prefix_cache.eviction import EvictionOrder, PrefixUsage, expired
from dsd_core.prefix_cache.history import NO_SETTINGS, PromptHistory
from dsd_core.prefix_cache.misses import MIN_MISSED_TOKENS, Checkpointing, Miss, explain_miss
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import as_array, common_prefix
from dsd_core.speculation.prefix_hashes import GENERATION_PROMPT_TOKENS
from dsd_core.speculation.prefix_tree import PrefixTree
from dsd_core.system.event_loop import loop_time
from dsd_core.wire.chats import chat_label
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS

SECRET_FILE = "context_secret"
SECRET_BYTES = 32
"""Bytes of the secret that callers' tags and disk keys are derived from."""
PREFIX_TTL_SECONDS = 1800.0
"""The lifetime of a prefix index entry, in seconds. No stage holds a prefix in memory for longer."""
DISK_TTL_SECONDS = 7 * 86_400.0
"""The lifetime of an entry, in seconds, if all stages have a prefix cache on disk."""
MAX_INDEXED_PREFIXES = 256
"""The maximum number of indexed prefixes across all callers. They are evicted by the same rule as on the stages."""
COMPARED_PROMPTS = 4
"""A miss is explained from so many earlier prompts of each kind: the closest, the latest and the most valuable."""

PipelinePeers = tuple[PeerName, ...]
"""The names of a pipeline's stages, in order."""


@dataclass(frozen=True, slots=True, eq=False)
class _CachedPrefix:
    pipeline: PipelinePeers
    tokens: NDArray[np.uint32]
    chat: str | None
    """The name of its saved chat, if any."""


@dataclass(slots=True)
class _AllCallers:
    order: EvictionOrder[str, _CachedPrefix] = field(default_factory=EvictionOrder)
    trees: dict[str, dict[PipelinePeers, PrefixTree[_CachedPrefix]]] = field(default_factory=dict)
    """The stem of an entry is its prompt, without what a chat template may drop with the answer."""
    expiries: dict[_CachedPrefix, float] = field(default_factory=dict)
    history: PromptHistory[str] = field(default_factory=PromptHistory)


class PrefixIndex:
    """One caller's view of the client's index of cached prefixes."""

    def __init__(
        self, secret: bytes, caller: str = "", callers: _AllCallers | None = None, *, uses_disks: bool = True,
        chat: ChatKey | None = None,
    ) -> None:  # fmt: skip
        """Create a view of `callers` for `caller`, within its saved `chat` if any. Use `load` to create a new index."""
        self._secret = secret
        self._chat_name = chat.name if chat else None
        self._chat_secret = chat.secret if chat else b""
        self._uses_disks = uses_disks and (chat is None or bool(chat.secret))
        self._caller = caller
        self._callers = callers or _AllCallers()

    @classmethod
    def load(cls, data_dir: Path | None, *, uses_disks: bool = True) -> "PrefixIndex":
        """Create an empty index with the tag secret stored in `data_dir`, so that later clients can reuse cached prefixes.

        Raise UsageError if the secret's file is readable by other users.
        """
        fresh = secrets.token_bytes(SECRET_BYTES)
        if data_dir is None:
            return cls(fresh, uses_disks=uses_disks)
        private_file.create_unless_full(data_dir / SECRET_FILE, fresh)
        return cls(private_file.read(data_dir / SECRET_FILE) or fresh, uses_disks=uses_disks)

    def of(self, caller: str, chat: ChatKey | None = None) -> "PrefixIndex":
        return PrefixIndex(self._secret, caller, self._callers, uses_disks=self._uses_disks, chat=chat)

    def tag(self, peer: PeerId) -> bytes:
        """Return the tag under which `peer` caches this caller's prefixes."""
        return self._derive(b"dsd-context-v1:", peer)

    def disk_key(self, peer: PeerId) -> bytes:
        """Return the key under which `peer` may write this caller's prefixes to its disk, or nothing if it may not."""
        if not self._uses_disks:
            return b""
        key = self._derive(b"dsd-disk-key-v1:", peer)
        return hmac.digest(self._chat_secret, key, hashlib.sha256) if self._chat_secret else key

    def chat_label(self, peer: PeerId) -> bytes:
        """Return the label of the saved chat at `peer`, or nothing if there is no such chat."""
        return chat_label(self._chat_name, peer) if self._chat_name else b""

    def _derive(self, purpose: bytes, peer: PeerId) -> bytes:
        return hmac.digest(self._secret, purpose + public_bytes_of(peer) + self._caller.encode(), hashlib.sha256)

    def remember(self, pipeline: PipelinePeers, tokens: Sequence[TokenId], *, on_disk: bool = False) -> None:
        """Record that a pipeline has cached `tokens`, replacing the entries that they extend."""
        self._expire()
        new = np.array(tokens, dtype=np.uint32)
        common = {text: common_prefix(text.tokens, new) for text in self._tree(pipeline).continued_by(new)}
        # The entry that a new one extends is its prompt.
        prompt_tokens = max((length for text, length in common.items() if length == len(text.tokens)), default=len(new))
        # Stages discard the last answer of a long prefix for a turn that leaves it out.
        replaced = [text for text, length in common.items() if length == len(text.tokens) or length >= LONG_PREFIX_TOKENS]
        order, now = self._callers.order, loop_time()
        reuse = max([self._callers.history.recorded_reuse(self._caller, new), *(order.usage(text).reuse for text in replaced)])
        self._drop(replaced)
        if len(order) >= MAX_INDEXED_PREFIXES and (victim := order.victim_for_entry(now, self._caller)):
            self._drop([victim])
        entry = _CachedPrefix(pipeline, new, self._chat_name)
        self._callers.expiries[entry] = now + self._lifetime(on_disk=on_disk)
        order.add(self._caller, entry, PrefixUsage(len(new), new.nbytes, now, reuse))
        trees = self._callers.trees.setdefault(self._caller, {})
        trees.setdefault(pipeline, PrefixTree()).add(entry, new, prompt_tokens - GENERATION_PROMPT_TOKENS)

    def answered(
        self, prompt: Sequence[int], stages: Sequence[Stage], cached_tokens: int, began: float, boundaries: Sequence[int] = (),
        settings: Mapping[str, int] = NO_SETTINGS,
    ) -> Miss | None:  # fmt: skip
        """Record that `stages` have answered a prompt, and return why they missed much that this caller had sent by `began`."""
        history, tokens = self._callers.history, as_array(prompt, 0, -1).astype(np.uint32)
        pipeline = tuple((stage.name, stage.span) for stage in stages)
        self._expire()
        miss = None
        if len(tokens) - cached_tokens >= MIN_MISSED_TOKENS and all(stage.description.shares_prefixes for stage in stages):
            earlier = [sent for sent in history.similar(self._caller, tokens, COMPARED_PROMPTS) if sent.at <= began]
            miss = explain_miss(tokens, cached_tokens, pipeline, earlier, _checkpointing(stages, boundaries), settings)
        seconds = self._lifetime(on_disk=all(stage.description.has_disk_cache for stage in stages))
        history.record(self._caller, tokens, loop_time(), seconds, pipeline=pipeline, settings=settings, chat=self._chat_name)
        return miss

    def known(self, prompt: Sequence[TokenId]) -> dict[PipelinePeers, int]:
        """Return the expected number of cached prompt tokens per pipeline.

        The last token is never counted, because it must be computed to get its verdict.
        """
        self._expire()
        tokens, found = np.array(prompt[:-1], dtype=np.uint32), dict[PipelinePeers, int]()
        for pipeline, tree in self._callers.trees.get(self._caller, {}).items():
            if longest := next((length for length, each in tree.matches(tokens) if any(map(self._may_reach, each))), 0):
                found[pipeline] = longest
        return found

    def follows_prompt(self, pipeline: PipelinePeers, prompt: Sequence[TokenId]) -> bool:
        """Return whether `prompt` starts with all of an earlier one, as a conversation's next turn does."""
        self._expire()
        return bool(self._tree(pipeline).continued_by(np.array(prompt, dtype=np.uint32)))

    def forget(self, pipeline: PipelinePeers, tokens: Sequence[TokenId]) -> None:
        """Remove a pipeline's entries that start with `tokens`, after one of its stages evicted them or restarted."""
        self._drop(list(self._tree(pipeline).starting_with(np.array(tokens, dtype=np.uint32))))

    def forget_chats(self, names: Collection[str]) -> None:
        """Remove the prefixes and prompts of these saved chats, whoever their caller was."""
        self._drop([entry for entry in self._callers.expiries if entry.chat in names])
        self._callers.history.forget(lambda chat: chat in names)

    def _may_reach(self, entry: _CachedPrefix) -> bool:
        """Return whether a request can use an entry. Another chat's is out of reach once only the disks have it."""
        return entry.chat == self._chat_name or loop_time() - self._callers.order.usage(entry).used_at < PREFIX_TTL_SECONDS

    def _lifetime(self, *, on_disk: bool) -> float:
        return DISK_TTL_SECONDS if on_disk and self._uses_disks else PREFIX_TTL_SECONDS

    def _tree(self, pipeline: PipelinePeers) -> PrefixTree[_CachedPrefix]:
        return self._callers.trees.get(self._caller, {}).get(pipeline) or PrefixTree()

    def _expire(self) -> None:
        self._drop(expired(self._callers.expiries, loop_time()))
        self._callers.history.expire(loop_time())

    def _drop(self, texts: Sequence[_CachedPrefix]) -> None:
        for text in texts:
            caller = self._callers.order.owner(text)
            self._callers.order.remove(text)
            del self._callers.expiries[text]
            trees = self._callers.trees[caller]
            trees[text.pipeline].remove(text)
            if not trees[text.pipeline]:
                del trees[text.pipeline]
            if not trees:
                del self._callers.trees[caller]


def _checkpointing(stages: Sequence[Stage], boundaries: Sequence[int]) -> Checkpointing | None:
    """Return where a pipeline can resume, or None if it can do so anywhere."""
    descriptions = [stage.description for stage in stages]
    rewinds = [each.rewind_tokens for each in descriptions if each.HasField("rewind_tokens")]
    return Checkpointing(min(rewinds), boundaries[0] if boundaries else 0) if rewinds else None
