"""Lets a drafter that reads only text draft for a prompt with images."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from dsd_core.speculation.drafting.contexts import Contexts, Proposal
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.images import FIRST_IMAGE_TOKEN
from dsd_core.speculation.prefix import Trunk, as_array, common_prefix
from dsd_engine.drafters.local import SessionDrafter
from dsd_engine.model.interface import Tokenizer

SPACES = ("\N{LATIN CAPITAL LETTER G WITH DOT ABOVE}", "\N{LOWER ONE EIGHTH BLOCK}")
"""The names of the space token in byte-level and in SentencePiece vocabularies."""


class BlindDrafter:
    """A drafter that is shown a space in place of each image row.

    The rows are not left out, because a drafter shares the target's sampling noise, which is keyed by position.
    """

    def __init__(self, drafter: SessionDrafter, tokenizer: Tokenizer) -> None:
        self.drafter = drafter
        vocabulary = tokenizer.get_vocab()
        self._filler = TokenId(next((vocabulary[space] for space in SPACES if space in vocabulary), 0))
        self._trunk: Sequence[TokenId] = ()
        self._shown = Trunk()
        """`_trunk` with fillers."""

    @property
    def name(self) -> str:
        return self.drafter.name

    @property
    def is_local(self) -> bool:
        return self.drafter.is_local

    @property
    def device(self) -> str:
        return self.drafter.device

    async def opened(self) -> None:
        await self.drafter.opened()

    async def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> tuple[Proposal, ...]:
        shared = common_prefix(self._trunk, contexts.trunk)
        added = as_array(contexts.trunk, shared)
        self._shown = self._shown.continued(shared, np.where(added >= FIRST_IMAGE_TOKEN, self._filler, added))
        self._trunk = contexts.trunk
        shown = replace(contexts, trunk=self._shown)
        return await self.drafter.propose(shown, steps=steps, candidates=candidates, least=least)

    async def close(self) -> None:
        await self.drafter.close()
