"""Compiles and caches the grammar matchers of one model."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from llguidance import LLTokenizer

from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.vocabulary import read_vocabulary
from dsd_engine.model.interface import Tokenizer

COMPILE_SECONDS = 5.0
"""The timeout for compiling a grammar, in seconds. It exceeds the time of any grammar within llguidance's own limits."""
MAX_CACHED_GRAMMARS = 16
"""The maximum number of cached compiled grammars. The least recently used is evicted."""


class Grammars:
    """A cache of grammars, which are compiled one at a time outside the event loop.

    The vocabulary is loaded on first use, because most processes never see a grammar.
    """

    def __init__(self, tokenizer: Callable[[], Tokenizer], vocab_size: int) -> None:
        self._tokenizer = tokenizer
        self._vocab_size = vocab_size
        self._vocabulary: LLTokenizer | None = None
        self._turn = asyncio.Lock()
        self._compiled: OrderedDict[Grammar, Matcher] = OrderedDict()
        """Matchers in their initial state, in LRU order. Agents repeat grammars, and audits and other lanes reuse them."""

    def is_compiled(self, grammar: Grammar) -> bool:
        """Return whether `matcher` returns at once. Otherwise it may first wait for the vocabulary and for other grammars."""
        return grammar in self._compiled

    async def matcher(self, grammar: Grammar) -> Matcher:
        """Return a new matcher for `grammar`. Raises UsageError if it cannot be enforced; tokenizer errors propagate."""
        if grammar not in self._compiled:  # A cached grammar does not wait while another one compiles.
            async with self._turn:
                if grammar not in self._compiled:
                    self._compiled[grammar] = await self._compile(grammar)
        self._compiled.move_to_end(grammar)
        if len(self._compiled) > MAX_CACHED_GRAMMARS:
            self._compiled.popitem(last=False)
        return self._compiled[grammar].copy()

    async def _compile(self, grammar: Grammar) -> Matcher:
        if self._vocabulary is None:
            self._vocabulary = await asyncio.to_thread(lambda: read_vocabulary(self._tokenizer(), self._vocab_size))
        try:
            async with asyncio.timeout(COMPILE_SECONDS):
                return await asyncio.to_thread(Matcher, self._vocabulary, grammar)
        except TimeoutError:
            raise UsageError(f"the schema takes more than {COMPILE_SECONDS:.0f} s to compile", "simplify it") from None
