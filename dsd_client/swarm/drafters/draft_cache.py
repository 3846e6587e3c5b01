"""Per-caller draft caches, and the drafter that gives a session access to them."""

from collections import OrderedDict
from collections.abc import Callable, Collection
from pathlib import Path

from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.conversation_options import ChatKey
from dsd_client.swarm.drafters.remote import SwarmSource
from dsd_core.errors import ErrorText, UsageError
from dsd_core.speculation.drafting.cache_file import MAX_DRAFT_CACHE_BYTES, from_bytes
from dsd_core.speculation.drafting.contexts import Contexts, Proposal, TimedProposals, compute_seconds
from dsd_core.speculation.drafting.draft_cache import DraftCache, DraftCacheMerger, DraftCacheView
from dsd_core.speculation.drafting.successors import WIDTH, Successors
from dsd_core.speculation.drafting.text_index import IndexCache
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.drafters.local import DrafterSource, DraftModelSource, SessionDrafter
from dsd_engine.model.tokenizer import vocabulary_hash

BUNDLED_CACHES = Path(__file__).with_name("caches")
"""The directory of bundled draft caches, which are named by vocabulary hash."""

MAX_CALLERS = 32
"""The maximum number of per-caller draft caches, each up to about 10 MB. The least recently used one is evicted."""


class DraftCaches:
    """One draft cache per caller, so that response times do not reveal other callers' prompts.

    `create` creates a cache. Unless `lasting` is set, every conversation gets a new one.
    """

    def __init__(self, create: Callable[[], DraftCache] = DraftCache, *, lasting: bool = True) -> None:
        self._create = create
        self.lasting = lasting
        self._by_caller: OrderedDict[str, DraftCache] = OrderedDict()
        self._chats: dict[str, set[str]] = {}
        """The names of the saved chats whose text each cache has."""
        self.indexes = IndexCache()
        """The n-gram indexes of earlier prompts. Like a prefix cache, they save time and add no drafts."""

    def of(self, caller: str, chat: ChatKey | None = None) -> DraftCache:
        if not self.lasting:
            return self._create()
        cache = self._by_caller.get(caller)
        if cache is None:
            cache = self._by_caller[caller] = self._create()
        self._by_caller.move_to_end(caller)
        if chat:
            self._chats.setdefault(caller, set()).add(chat.name)
        if len(self._by_caller) > MAX_CALLERS:
            evicted, _ = self._by_caller.popitem(last=False)
            self._chats.pop(evicted, None)
        return cache

    def forget_chats(self, names: Collection[str]) -> None:
        """Drop each cache that could draft from one of these chats. Its statistics do not say which text they came from."""
        for caller in [caller for caller, chats in self._chats.items() if not chats.isdisjoint(names)]:
            del self._by_caller[caller], self._chats[caller]
            self.indexes.of(caller).clear()


class DraftCacheSource:
    """A source of drafts from a caller's draft cache, optionally combined with the local or remote drafter `beside`.

    With `keep`, prompt lookup and a local draft model cache each caller's prefixes, as the stages do.
    """

    def __init__(
        self, caches: DraftCaches, caller: str = "", beside: DrafterSource | None = None, keep: bool = True,
        chat: ChatKey | None = None,
    ) -> None:  # fmt: skip
        self._chat = chat
        self._keeps = keep
        self._caches = caches
        self._caller = caller
        self.beside = beside

    @property
    def is_alone(self) -> bool:
        return self.beside is None

    @property
    def top_count(self) -> int:
        """The number of top tokens to request per verdict. It is halved with a draft model, where few are worth sending."""
        return WIDTH if self.is_alone else WIDTH // 2

    def of(self, caller: str, chat: ChatKey | None = None) -> "DraftCacheSource":
        """Return a view of this source that uses the draft cache of `caller`, for its saved `chat` if any."""
        return DraftCacheSource(self._caches, caller, self.beside, self._keeps, chat)

    def forget_chats(self, names: Collection[str]) -> None:
        self._caches.forget_chats(names)

    @classmethod
    def load(
        cls,
        target: TargetModel,
        file: Path | None = None,
        *,
        lasting: bool = True,
        beside: DrafterSource | None = None,
        keep: bool = True,
    ) -> "DraftCacheSource":
        """Create a source whose caches start from `file`, or else from the bundled cache for the vocabulary, if any.

        Raise UsageError for an invalid file, and VocabularyMismatch for one built with another tokenizer.
        """
        base = load_initial_cache(target, file)
        return cls(DraftCaches(lambda: DraftCache(Successors(beneath=base)), lasting=lasting), beside=beside, keep=keep)

    async def open(self, rule: ChoiceRule, capacity: int) -> "DraftCacheDrafter":
        cache = self._caches.of(self._caller, self._chat)
        cache.indexes = self._caches.indexes.of(self._caller) if self._keeps else IndexCache()
        beside: SessionDrafter | None
        keeps_prefix = self._keeps if isinstance(self.beside, DraftModelSource) else self._caches.lasting
        if isinstance(self.beside, SwarmSource) and keeps_prefix:
            beside = await self.beside.open(rule, capacity, self._caller, self._chat)
        elif isinstance(self.beside, DraftModelSource) and keeps_prefix:
            beside = await self.beside.open(rule, capacity, self._caller)
        else:
            beside = await self.beside.open(rule, capacity) if self.beside is not None else None
        return DraftCacheDrafter(DraftCacheView(cache, rule), beside, DraftCacheMerger(cache, rule))


class DraftCacheDrafter:
    """A session's draft cache, with an optional second drafter. Without one, the session reads the cache directly."""

    def __init__(self, view: DraftCacheView, drafter: SessionDrafter | None, merger: DraftCacheMerger) -> None:
        self.view = view
        self.drafter = drafter
        self._merger = merger

    @property
    def is_asked(self) -> bool:
        return self.drafter is not None

    @property
    def name(self) -> str:
        return self.drafter.name if self.drafter is not None else "recall"

    @property
    def is_local(self) -> bool:
        """True if the second drafter computes in this process. The draft cache itself uses no compute thread."""
        return self.drafter is not None and self.drafter.is_local

    @property
    def device(self) -> str:
        return self.drafter.device if self.drafter is not None else ""

    async def opened(self) -> None:
        if self.drafter is not None:
            await self.drafter.opened()

    async def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]:
        proposals: tuple[Proposal, ...] = tuple(() for _ in contexts.tails)
        if self.drafter is not None:
            proposals = await self.drafter.propose(contexts, steps=steps, candidates=candidates, least=least)
        return TimedProposals(self._merger.added(contexts, proposals, candidates), compute_seconds(proposals))

    async def close(self) -> None:
        """Close the second drafter. The draft cache remains for the caller's later sessions."""
        if self.drafter is not None:
            await self.drafter.close()


def load_initial_cache(target: TargetModel, file: Path | None = None) -> Successors | None:
    """Load the draft cache in `file`, or else the bundled one for the target's vocabulary, or return None.

    Raise UsageError for an invalid file, and VocabularyMismatch for one built with another tokenizer.
    """
    vocabulary = vocabulary_hash(target.tokenizer)
    path = file or BUNDLED_CACHES / f"{vocabulary[:16]}.memory"
    if file is None and not path.exists():
        return None
    return from_bytes(_content(path), vocabulary, target.shape.vocab_size, str(path))


def _content(file: Path) -> bytes:
    try:
        with file.open("rb") as opened:
            content = opened.read(MAX_DRAFT_CACHE_BYTES + 1)
    except OSError as error:
        why = ErrorText(f"the draft cache {file} cannot be read ({error.strerror})", "name another with --drafter recall:FILE")
        raise UsageError(why) from None
    if len(content) > MAX_DRAFT_CACHE_BYTES:
        raise UsageError(
            f"{file} is not a draft cache (over {MAX_DRAFT_CACHE_BYTES >> 20} MB)", "make one with the command `remember`"
        )
    return content
