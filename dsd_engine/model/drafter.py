"""Draft tokens with a small model, using the target's own sampling parameters and noise."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import DsdError, OutOfCapacity, UnsupportedModel
from dsd_core.speculation.drafting.belief import Belief, Sharpness
from dsd_core.speculation.drafting.contexts import Candidates, Contexts
from dsd_core.speculation.drafting.draft_tree import DraftTree
from dsd_core.speculation.drafting.shortlist import Shortlist
from dsd_core.speculation.drafting.window import FIRST_TOKENS, ContextWindow
from dsd_core.speculation.frames import Frame
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.prefix import as_array, common_prefix, packed
from dsd_core.speculation.prefix_hashes import BLOCK
from dsd_core.speculation.sampling.history import History, HistoryLike
from dsd_core.speculation.sampling.target import NO_HISTORY, ChoiceRule
from dsd_core.speculation.stage_tree import Placement
from dsd_engine.model.drafter_memory import DrafterMemory, DraftPrefix
from dsd_engine.model.interface import Output, SessionKvCache, Span, TreeRows, compute_alone, samples_of
from dsd_engine.model.replay import CheckpointingCache, ReplayingCache
from dsd_engine.model.sampler import Sampler, SampleRequest
from dsd_engine.model.swapping import usable_length

KV_GROWTH_TOKENS = 512
"""The least by which a drafter's KV cache exceeds its context when it is allocated or grows. Larger caches grow by a quarter,
since each growth copies the whole cache."""
DRAFT_TOKENS = 256
"""The KV cache that is kept free for the branches of drafts."""


class ModelDrafter:
    """The drafter of one session: a complete draft model, and the KV cache of its draft tree over a window of the context.

    Sessions of one model may share `sharpness` and `memory` within one thread. Once `is_awaited` returns False, a guess stops
    computing and returns no candidates. Not thread-safe; `close` frees the KV cache, or leaves it to the caller's next session.
    """

    def __init__(
        self,
        span: Span,
        rule: ChoiceRule,
        capacity: int,
        *,
        positions: int | None = None,
        sharpness: Sharpness | None = None,
        is_awaited: Callable[[], bool] = lambda: True,
        vocab_size: int | None = None,
        memory: DrafterMemory | None = None,
        caller: str | None = None,
    ) -> None:
        """Create a drafter for `capacity` tree tokens in total. The model reads at most `positions` tokens.

        Only ids below `vocab_size` are drafted, since the target may lack the rest. Without a `caller`, no prefix is cached.
        """
        self._span = span
        self._sampler = Sampler(rule, vocab_size or span.vocab_size)
        self._capacity = self._max_tokens = capacity
        self._positions = positions or capacity
        self._sharpness = sharpness or Sharpness()
        self._is_awaited = is_awaited
        self._caller = caller
        self._window = ContextWindow()
        self._prompt_tokens = 0
        self._tree = DraftTree(capacity, self._positions)
        self._kv_cache: SessionKvCache | None = None
        self._memory = memory or DrafterMemory(span)

    @property
    def nbytes(self) -> int:
        return self._kv_cache.nbytes if self._kv_cache else 0

    @property
    def has_kv_cache(self) -> bool:
        return self._kv_cache is not None

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        """Return the `count` best next-token candidates for each context, batched; none beyond the session's capacity.

        Raises UnsupportedModel if the model's logits are not finite, and OutOfCapacity if not even a small window fits. The
        drafter is of no further use then.
        """
        return tuple(belief.candidates(count) if belief else () for belief in self._beliefs(contexts))

    def predict(self, contexts: Contexts) -> Sequence[Shortlist | None]:
        """Return each context's whole shortlist, where `guess` returns its choice."""
        return [belief.shortlist if belief else None for belief in self._beliefs(contexts)]

    def _beliefs(self, contexts: Contexts) -> Sequence[Belief | None]:
        while self._is_awaited() and len(contexts.trunk) <= self._capacity:
            if not self.prefill(contexts.trunk):
                self._compute(Contexts(self._window.visible, contexts.tails))
                return self._tree.beliefs()
        return [None] * len(contexts.tails)

    def prefill(self, trunk: Sequence[TokenId]) -> bool:
        """Compute one chunk of the committed tokens. Return False instead if `guess` can compute the rest in its first pass."""
        if part := self.next_chunk(trunk):
            self._compute(Contexts(part, ()))
        return bool(part)

    def next_chunk(self, trunk: Sequence[TokenId]) -> Sequence[TokenId]:
        """Allocate for `trunk`, which may evict another session. Return its window up to the end of the chunk to prefill."""
        if not 0 < len(trunk) <= self._capacity:
            return ()
        if trunk is not self._window.text or self._kv_cache is None:
            self._follow(trunk)
        return self._tree.next_chunk(self._window.visible)

    def evict(self) -> None:
        if self._kv_cache is not None:
            self._kv_cache.close()
            self._kv_cache = None

    def close(self) -> None:
        self._memory.sessions.discard(self)
        if self._caller is not None and self._kv_cache is not None:
            rows, tokens = self._tree.stage.line()
            with suppress(DsdError):  # A dead backend has lost the cache.
                self._span.keep(self._kv_cache, rows)
                self._memory.keep(
                    DraftPrefix(self._caller, self._window, packed(tokens), self._kv_cache, prompt_tokens=self._prompt_tokens)
                )
                self._kv_cache = None
        self.evict()

    def _follow(self, trunk: Sequence[TokenId]) -> None:
        """Give the window over `trunk` its KV cache. If another program has taken the memory, settle for a smaller window."""
        self._memory.sessions.add(self)  # Not sooner: a session whose opening is cancelled is never closed.
        while True:
            limit = min(self._max_tokens, self._memory.max_tokens(self))
            try:
                return self._follow_within(trunk, limit)
            except OutOfCapacity:
                held = self._kv_cache.capacity if self._kv_cache else 0
                self._max_tokens = max(held, min(limit, len(trunk) + DRAFT_TOKENS) // 2)
                if self._max_tokens < 2 * DRAFT_TOKENS:
                    raise

    def _follow_within(self, trunk: Sequence[TokenId], limit: int) -> None:
        prefix = None
        if not self._prompt_tokens:
            prefix, self._prompt_tokens = self._memory.best_prefix(self._caller, trunk), len(trunk)
        earlier = ContextWindow(prefix.window.text, prefix.window.skipped) if prefix else self._window
        room = limit if limit == self._capacity else limit - min(DRAFT_TOKENS, limit // 4)
        self._window = earlier.follow(trunk, min(room, self._positions))
        length = len(self._window.visible)
        ample = min(limit, length + max(KV_GROWTH_TOKENS, length // 4))
        if self._window is not earlier or self._kv_cache is None:
            self._restart(ample, prefix)
        elif self._tree.stage.capacity < min(limit, length + DRAFT_TOKENS):
            if self._kv_cache.capacity < ample:
                self._memory.make_room(self, ample)
                self._span.grow(self._kv_cache, ample)
            self._tree.stage.capacity = ample

    def _restart(self, tokens: int, prefix: DraftPrefix | None) -> None:
        """Replace the KV cache and the draft tree by new ones with a capacity of `tokens` tokens.

        `prefix` is what an earlier session has cached. Its leading tokens that match the window are reused, not prefilled.
        """
        self.evict()
        visible = self._window.visible
        shared, cached, supersedes = 0, 0, False
        if prefix is not None:
            if prefix.window.skipped == self._window.skipped:
                shared = min(common_prefix(prefix.tokens, visible), len(visible) - 1)
            cached, supersedes = usable_length(prefix.kv_cache, shared), prefix.is_superseded_by(self._window.text)
            with suppress(OutOfCapacity):
                self._kv_cache = self._memory.open(self, tokens, prefix, cached, supersedes=supersedes)
        if self._kv_cache is None:
            self._kv_cache, cached = self._memory.open(self, tokens, None, 0), 0
        if isinstance(self._kv_cache, CheckpointingCache) and not supersedes:  # A third chat will branch off there too.
            self._kv_cache.boundaries = (shared // BLOCK * BLOCK,)
        if isinstance(self._kv_cache, ReplayingCache):
            self._kv_cache.prompt_tokens = len(visible)
        self._tree = DraftTree(tokens, self._positions, packed(visible)[:cached])
        self._sampler = replace(self._sampler, skipped=self._window.skipped)
        self._latest_path = self._latest_history = History()

    @staticmethod
    def compute_together(requests: Mapping["ModelDrafter", Contexts]) -> None:
        """Compute the next guess of several prefilled sessions of one model in one pass. Each `guess` then finds it cached.

        A session whose rows fail loses its KV cache, so that its own `guess` tries again, and raises only there.
        """
        batch: list[tuple[ModelDrafter, TreeRows]] = []
        for drafter, contexts in requests.items():
            if drafter._kv_cache is not None and contexts.trunk is drafter._window.text:
                drafter._enter(Contexts(drafter._window.visible, contexts.tails))
                if drafter._tree.fits_one_frame:
                    batch += [(drafter, drafter._rows(frame, placement)) for frame, placement in drafter._tree.frames()]
        failed = {drafter for drafter, _ in batch}
        try:
            outputs = list(chain.from_iterable(batch[0][0]._span.compute([rows for _, rows in batch]))) if batch else []
            for (drafter, rows), output in zip(batch, outputs, strict=True):
                with suppress(DsdError):
                    if not isinstance(output, Exception):
                        drafter._record_logits(rows, output)
                        failed.remove(drafter)
        finally:
            for drafter in failed:
                drafter.evict()

    def _enter(self, contexts: Contexts) -> None:
        for belief, choice in self._tree.enter(contexts):
            self._sharpness.learn(belief, choice)

    def _compute(self, contexts: Contexts) -> None:
        self._enter(contexts)
        try:
            for frame, placement in self._tree.frames():
                rows = self._rows(frame, placement)
                self._record_logits(rows, compute_alone(self._span, rows))
        except BaseException:
            self.evict()  # The tree takes the rows to be cached.
            raise

    def _rows(self, frame: Frame, placement: Placement) -> TreeRows:
        assert self._kv_cache is not None, "the window has its KV cache"
        asked = [row for row in frame.nodes if row.wants_verdict]
        histories: Sequence[HistoryLike] = [NO_HISTORY] * len(asked)
        if self._sampler.rule.params.counts_tokens:
            histories = [self._with_skipped(path) for path in self._tree.stage.paths([row.id for row in asked])]
        rows = TreeRows.placed(self._kv_cache, frame, placement, sampling=SampleRequest(self._sampler, histories))
        if max([row.token for row in frame.nodes]) >= self._span.vocab_size:
            rows = replace(rows, tokens=_within(rows.tokens, self._span.vocab_size))
        return rows

    def _with_skipped(self, path: History) -> History:
        """Return a path of the draft tree with the tokens that the window skips, which the target's penalties count too."""
        if not (skipped := self._window.skipped):
            return path
        if not self._latest_history:
            self._latest_history = History.of(as_array(self._window.text, 0, FIRST_TOKENS + skipped))
        kept = max(FIRST_TOKENS, path.common_prefix(self._latest_path))
        self._latest_path, self._latest_history = path, self._latest_history.continued(kept + skipped, path[kept:])
        return self._latest_history

    def _record_logits(self, rows: TreeRows, output: Output) -> None:
        for index, best in zip(rows.asked, samples_of(rows, output), strict=True):
            if not best.tokens.size:
                raise UnsupportedModel("the drafter's logits are not finite", "choose another drafter or number format")
            belief = self._sharpness.believe(best, self._sampler.rule.params.temperature)
            self._tree.remember(TreeTokenId(int(rows.ids[index])), belief)


def _within(tokens: NDArray[np.int64], vocab_size: int) -> NDArray[np.int64]:
    """Replace the ids that only the target has by 0. A target with more padding can sample one."""
    return np.where(tokens < vocab_size, tokens, 0)
