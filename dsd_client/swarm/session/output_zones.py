"""Adds what the output parser knows to a completion's exact zones: tool calls, structured output, reasoning, tags."""

import re
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dsd_client.processing.detokenizer import Detokenizer, overlap
from dsd_client.processing.output.output_parser import OutputParser
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.ids import TokenId

_DELIMITER = re.compile(r"[`~<\[{\n]")
"""Matches what may start a fence or a tag. Such a token is a key token too, but only in a vocabulary that has classes."""


class OutputZones(Zones):
    """The zones have a parser of their own, because the session commits tokens before the caller reads them."""

    def __init__(
        self,
        texts: NDArray[np.object_],
        prompt: Sequence[int],
        structure: OutputStructure,
        detokenizer: Detokenizer,
        *,
        relaxes_reasoning: bool,
    ) -> None:
        super().__init__(texts, prompt)
        self._detokenizer = detokenizer
        self._relaxes_reasoning = relaxes_reasoning
        self._parser = OutputParser(structure.form, structure.tools)
        self._has_schema = structure.schema is not None
        self._call_tag = structure.form.calls.tag if structure.form.calls else ""
        self._is_in_text = structure.form.is_plain
        """Whether the last token was content or reasoning. Otherwise a header may follow, and those have plain words."""
        self._stays_exact = False

    @property
    def is_exact(self) -> bool:
        is_free = self._relaxes_reasoning if self._parser.is_thinking else not self._has_schema
        return self._stays_exact or not self._is_in_text or not is_free

    def push(self, token: TokenId) -> None:
        if self._stays_exact:
            return
        super().push(token)
        parser, was_thinking = self._parser, self._parser.is_thinking
        parser.note(token)
        text = self._detokenizer.push(token)
        parts = parser.push(text)
        if text.strip():
            self._is_in_text = bool(parts) and not parser.held.strip()
        # After reasoning that leaves a fence open, the content's opening fence would be taken for a closing one.
        self._stays_exact = parser.calls > 0 or (was_thinking and not parser.is_thinking and self._read().is_fenced)

    def allows(self, draft: TokenId, choice: TokenId) -> bool:
        if self.is_exact:
            return False
        if any(_DELIMITER.search(text) or overlap(text, self._call_tag) for text in self._texts[[draft, choice]]):
            return False
        return super().allows(draft, choice)
