"""The prompts that callers have sent lately, whether or not they are still cached. It tells how each new one reuses them.

This is MQ's history buffer. Without it, a batch job would evict each turn of a new conversation before the next could reuse it.
A caller's prompt is only ever compared with that caller's own.

A batch of conversations cannot be told from other conversations, and counts as such.
"""

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from types import MappingProxyType
from typing import Generic, TypeVar

from dsd_core.prefix_cache.eviction import EvictionOrder, PrefixUsage, Reuse, expired
from dsd_core.speculation.prefix_hashes import BLOCK, GENERATION_PROMPT_TOKENS
from dsd_core.speculation.prefix_tree import PrefixTree, Tokens

Caller = TypeVar("Caller", bound=Hashable)

MAX_PROMPTS, MAX_TOKENS = 1024, 1 << 22
"""The limits of a history, across all callers. So many tokens take up to 32 MiB."""
MAX_ALIKE = 8
"""The most prompts with one beginning that count as reuse. Further ones are taken for the rows of a batch job."""
NO_SETTINGS: Mapping[str, int] = MappingProxyType({})


@dataclass(frozen=True, slots=True, eq=False)
class SentPrompt:
    tokens: Tokens
    at: float
    reuse: Reuse
    pipeline: Hashable = None
    """The pipeline that has computed it, in a client's history."""
    settings: Mapping[str, int] = field(default_factory=dict)
    """The settings that have shaped its text: each one's name in a message, and a hash of its effect."""
    chat: Hashable = None
    """The saved chat that it belongs to, if any."""


class PromptHistory(Generic[Caller]):
    """Holds the latest prompt of each conversation."""

    def __init__(self) -> None:
        self._expiries: dict[SentPrompt, float] = {}
        self._trees: dict[Caller, PrefixTree[SentPrompt]] = {}
        self._order = EvictionOrder[Caller, SentPrompt]()
        self._held: dict[Caller, int] = {}
        """The tokens of each caller's prompts."""

    def __len__(self) -> int:
        return len(self._order)

    def record(
        self, caller: Caller, prompt: Tokens, now: float, seconds: float, known: Reuse = Reuse.NONE, pipeline: Hashable = None,
        settings: Mapping[str, int] = NO_SETTINGS, chat: Hashable = None,
    ) -> Reuse:  # fmt: skip
        """Hold a prompt for `seconds` in place of those that it continues, and return its reuse: at least the `known` one."""
        if not len(prompt):
            return known
        continued = self._tree(caller).continued_by(prompt)
        reuse = max(known, self._reuse_of(caller, prompt, continued))
        for earlier in continued:
            self._remove(earlier)
        self._make_room(caller, len(prompt), now)
        sent = SentPrompt(prompt, now, reuse, pipeline, settings, chat)
        self._trees.setdefault(caller, PrefixTree()).add(sent, prompt, len(_stem(prompt)))
        self._order.add(caller, sent, PrefixUsage(len(prompt), len(prompt), now, reuse))
        self._expiries[sent] = now + seconds
        self._held[caller] = self._held.get(caller, 0) + len(prompt)
        return reuse

    def has(self, caller: Caller, prompt: Tokens) -> bool:
        """Return whether the history holds this prompt, or a later turn of it."""
        return bool(self._tree(caller).starting_with(_stem(prompt)))

    def recorded_reuse(self, caller: Caller, text: Tokens) -> Reuse:
        """Return the reuse of the prompt with which `text` starts, or NONE if there is no such prompt."""
        return max((earlier.reuse for earlier in self._tree(caller).continued_by(text)), default=Reuse.NONE)

    def similar(self, caller: Caller, prompt: Tokens, count: int) -> list[SentPrompt]:
        """Return the caller's prompts of which `prompt` may be a version.

        They are `count` each of those with the longest common prefix, the latest, and the most valuable.
        """
        tree = self._tree(caller)
        closest = next((prompts for _, prompts in tree.matches(prompt)), ())
        latest = tree.starting_with(prompt[:0])
        found = [*islice(reversed(closest), count), *islice(reversed(latest), count), *self._order.most_valuable(caller, count)]
        return list(dict.fromkeys(found))

    def expire(self, now: float) -> None:
        for sent in expired(self._expiries, now):
            self._remove(sent)

    def forget(self, is_deleted: Callable[[Hashable], bool]) -> None:
        """Remove the prompts whose chat `is_deleted`."""
        for sent in [each for each in self._order if each.chat is not None and is_deleted(each.chat)]:
            self._remove(sent)

    def clear(self) -> None:
        for sent in list(self._order):
            self._remove(sent)

    def _reuse_of(self, caller: Caller, prompt: Tokens, continued: list[SentPrompt]) -> Reuse:
        if any(len(prompt) > len(earlier.tokens) + GENERATION_PROMPT_TOKENS for earlier in continued):
            return Reuse.CONTINUED
        if continued:  # The answer is regenerated.
            return max(Reuse.REPEATED, *(earlier.reuse for earlier in continued))
        tree = self._tree(caller)
        common = next((length for length, _ in tree.matches(prompt)), 0)
        if common < max(BLOCK, len(prompt) / 2):
            return Reuse.NONE
        # Two rows of a batch may have a few further tokens in common by chance.
        alike = islice(reversed(tree.starting_with(prompt[: max(BLOCK, common - BLOCK)])), MAX_ALIKE)
        return Reuse.REPEATED if len(list(alike)) < MAX_ALIKE else Reuse.NONE

    def _make_room(self, caller: Caller, tokens: int, now: float) -> None:
        if len(self._order) >= MAX_PROMPTS and (victim := self._order.victim_for_entry(now, caller)):
            self._remove(victim)
        while sum(self._held.values()) + tokens > MAX_TOKENS:
            if (victim := self._order.victim_for_bytes(self._held, now, caller)) is None:
                return
            self._remove(victim)

    def _tree(self, caller: Caller) -> PrefixTree[SentPrompt]:
        return self._trees.get(caller) or PrefixTree()

    def _remove(self, sent: SentPrompt) -> None:
        caller = self._order.owner(sent)
        self._order.remove(sent)
        del self._expiries[sent]
        self._trees[caller].remove(sent)
        self._held[caller] -= len(sent.tokens)
        if not self._trees[caller]:
            del self._trees[caller], self._held[caller]


def _stem(prompt: Tokens) -> Tokens:
    """Return the tokens that a next turn repeats, even if it drops the answer."""
    return prompt[: max(1, len(prompt) - GENERATION_PROMPT_TOKENS)]
