"""Tracks how much of one conversation each pipeline has cached: by the caller's index, by lookups, and by its own lanes."""

from collections.abc import Sequence

from dsd_client.swarm.peers.known_stages import KnownStages
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints
from dsd_client.swarm.peers.stage import Names, Stage, names_of
from dsd_client.swarm.session.lane_link import LaneLink, PrefixCaching
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_client.swarm.session.prefix_lookup import is_worth_asking, look_up
from dsd_core.speculation.ids import TokenId
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS


class PrefixTracker:
    """Tracks the prefixes that a session's lanes cache. Without an `index`, prefix caching is off, and nothing is cached."""

    def __init__(
        self, index: PrefixIndex | None, stages: KnownStages, *, is_tool_step: bool, boundaries: Sequence[int] = ()
    ) -> None:
        self._index = index
        self._stages = stages
        self._is_tool_step = is_tool_step
        self._boundaries = boundaries
        self._left: set[Names] = set()
        """The pipelines whose latest lane was lost or replaced."""
        self._cached: dict[Names, int] = {}
        """The tokens of this request that its lanes are known to have computed or found."""
        self._has_looked_up = False
        self.failed_resumes = 0
        """How many lanes have resumed from a cached prefix, and failed before their first verdict."""

    @property
    def _skips_cache(self) -> bool:
        """Whether to prefill the whole prompt. A single failure is more often a broken connection than a bad prefix."""
        return self.failed_resumes > 1

    def end_request(self) -> None:
        self._cached, self._has_looked_up = {}, False

    def indexed_tokens(self, stages: Sequence[Stage], text: Sequence[TokenId]) -> int:
        return self._index.known(text).get(names_of(stages), 0) if self._index is not None else 0

    def must_look_up(self, stages: Sequence[Stage], text: Sequence[TokenId], known_tokens: int) -> bool:
        if self._index is None or not is_worth_asking(stages, len(text) - known_tokens):
            return False
        # A known system prompt must not hide a conversation that the index has forgotten. A next turn is not looked up,
        # since that finds only whole blocks.
        is_long = known_tokens > 0 and known_tokens >= min(LONG_PREFIX_TOKENS, len(text) / 2)
        return not (is_long and self._index.follows_prompt(names_of(stages), text))

    async def known(self, text: Sequence[TokenId], fastest: Sequence[Stage], wishes: RouteConstraints) -> dict[Names, int]:
        """Return the tokens of `text` that each pipeline is believed to have cached. Replicas are asked once per request."""
        if (index := self._index) is None or self._skips_cache:
            return {}
        known, usable = index.known(text), [stage for stage in self._stages.present() if wishes.allow(stage)]
        names = max(known, key=known.__getitem__, default=())
        warmest = self._stages.last_seen(names) or fastest
        if len(usable) > len(fastest) and not self._has_looked_up and self.must_look_up(warmest, text, known.get(names, 0)):
            self._has_looked_up = True
            keeping = PrefixCaching(index.tag, text[:-1], disk_key=index.disk_key)
            self._cached = await look_up(usable, wishes, keeping) | self._cached
        for names, length in self._cached.items():
            if (length := min(length, len(text) - 1)) > known.get(names, 0):
                known[names] = length
                if self._stages.awaited(names):  # A retry of the request should wait too.
                    index.remember(names, text[:length])
        return known

    def begin(self, stages: Sequence[Stage], beginning: Sequence[TokenId], *, is_expected: bool) -> PrefixCaching | None:
        """Note a new lane, whose stages may have cached `beginning`, and return its settings."""
        self._left.discard(names_of(stages))
        if (index := self._index) is None:
            return None
        text = () if self._skips_cache else beginning
        return PrefixCaching(
            index.tag, text, is_expected, self._is_tool_step, self._boundaries, index.disk_key, index.chat_label
        )

    def note_cached(self, link: LaneLink, tokens: int) -> None:
        """Note how many tokens of the request a lane has. Its stages keep them if it fails, which they may never confirm."""
        if all(stage.description.shares_prefixes for stage in link.stages):
            self._cached[names_of(link.stages)] = max(tokens, self._cached.get(names_of(link.stages), 0))

    def doubt(self, link: LaneLink) -> None:
        """Stop expecting the prefix of a lane that has failed before its first verdict."""
        assert self._index is not None, "only a lane with prefix caching holds a prefix"
        self.note_cached(link, len(link.held[0]))
        self._index.forget(names_of(link.stages), link.held[0])
        self._has_looked_up &= link.is_open  # A replica may have what was evicted here.

    def left(self, link: LaneLink) -> None:
        """Note that the conversation has given up a lane. Once another has cached it, its next turn does not return."""
        self._left.add(names_of(link.stages))

    def prefilled(self, link: LaneLink, tokens: Sequence[TokenId]) -> None:
        """Note that the stages of an open lane have prefilled `tokens`, so that the caller's next requests start from there."""
        if all(stage.description.shares_prefixes for stage in link.stages):
            self.ended(link, tokens)

    def ended(self, link: LaneLink, tokens: Sequence[TokenId]) -> None:
        """Record that the stages of a closed lane have cached `tokens`."""
        if self._index is None or not tokens:
            return
        names = names_of(link.stages)
        self._index.remember(names, tokens, on_disk=all(each.description.has_disk_cache for each in link.stages))
        if names not in self._left:
            for pipeline in self._left:  # Earlier turns end differently, so the first half stands for the conversation.
                self._index.forget(pipeline, tokens[: len(tokens) // 2 + 1])
