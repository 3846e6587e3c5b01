"""One conversation as a draft head sees it: the inputs that it has read, and the steps that it drafts after them."""

from bisect import bisect_left
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.drafting.vocabulary_ranges import RangeChoice, TokenRange
from dsd_core.speculation.images import is_image_token
from dsd_engine.llama_cpp.ipc.draft_head import HeadInput, HeadLogits, TapLayout
from dsd_engine.llama_cpp.worker.heads.context import HeadContext, HeadOutput, HeadRows
from dsd_engine.weights.gguf.head_block import Block


class HeadSession:
    """A single sequence in the head's KV cache, from which positions may be left out."""

    def __init__(
        self, context: HeadContext, session_id: int, layout: TapLayout, block: Block | None, ranges: Sequence[TokenRange] = ()
    ) -> None:
        self._context = context
        self._id = session_id
        self._layout = layout
        self._block = block
        self.positions: list[int] = []
        """The target's position for each of the head's cells. The head numbers them without gaps, as llama.cpp requires."""
        self.pending: list[HeadInput] = []
        """The inputs after those cells. They wait for a full pass, or for the next draft."""
        self._drafted = 0
        """The number of draft steps whose cells follow. The next inputs overwrite them."""
        self._state: NDArray[np.float32] | None = None
        """The head's state after the latest step."""
        self.range_choice = RangeChoice(ranges)
        self._block_logits: list[HeadLogits] = []
        """The logits that a head that drafts blocks has computed for the latest step and those after it."""

    def truncate(self, position: int) -> None:
        """Discard the inputs from `position` on."""
        del self.positions[bisect_left(self.positions, position) :]
        del self.pending[bisect_left(self.pending, (position,)) :]

    def extend(self, inputs: Sequence[HeadInput]) -> None:
        """Add inputs with increasing positions, replacing any from the first of them on."""
        self.truncate(inputs[0].position)
        self.pending += inputs
        self.range_choice.see([row.next_token for row in inputs])
        while len(self.pending) > self._context.max_rows:
            self._take(*self._context.decode([self._pending_rows()], self._block, drafts=False))

    def copy_from(self, source: "HeadSession", length: int) -> None:
        """Start with another session's inputs for the first `length` positions."""
        self.positions, self.pending = list(source.positions), list(source.pending)
        self.truncate(length)
        self.range_choice.copy_from(source.range_choice)
        if self.positions:
            self._context.cells.copy(source._id, self._id, len(self.positions))

    @staticmethod
    def step_together(steps: "Sequence[tuple[HeadSession, int | None]]", kept: TokenRange | None) -> list[HeadLogits | None]:
        """Return each session's logits after the input just added, or after a draft chosen from its previous logits.

        The sessions share a pass, which computes the range `kept`; a head that drafts blocks takes only one. A result is None
        if the head has no memory, its values overflow, or its block has ended.
        """
        first, draft = steps[0]
        if first._block is not None:
            return [first._next_in_block(first._block, draft)]
        parts = [session._pending_rows() if draft is None else session._draft_row(draft) for session, draft in steps]
        logits: list[HeadLogits | None] = []
        for (session, _), output in zip(steps, first._context.decode(parts, None, drafts=True, kept=kept), strict=True):
            logits += session._take(output) or [None]
        return logits

    def _next_in_block(self, block: Block, draft: int | None) -> HeadLogits | None:
        """Compute a block for the first step, and answer the later ones from it."""
        predecessor = 0
        if draft is None:
            self._block_logits = self._take(*self._context.decode([self._pending_rows()], block, drafts=True))
        elif self._block_logits:
            before = self._block_logits.pop(0)
            if before.tokens is not None:
                predecessor = int(np.argmax(before.tokens == draft))
            elif block.follows_best and draft != before.values.argmax():
                self._block_logits = []
        if not self._block_logits:
            return None
        values, tokens = self._block_logits[0]
        return HeadLogits(values[predecessor] if block.candidates else values, tokens)

    def _pending_rows(self) -> HeadRows:
        """Take as many pending inputs as fit in a pass."""
        count = self._context.max_rows
        rows, self.pending = self.pending[:count], self.pending[count:]
        start, self._drafted = len(self.positions), 0
        self.positions += [row.position for row in rows]
        tokens = [0 if is_image_token(row.next_token) else row.next_token for row in rows]
        return HeadRows(self._id, start, tokens, self._layout.states(rows))

    def _draft_row(self, draft: int) -> HeadRows:
        assert self._state is not None, "a draft comes from a step"
        self._drafted += 1
        return HeadRows(self._id, len(self.positions) + self._drafted - 1, [draft], self._state, is_draft=True)

    def _take(self, output: HeadOutput | None) -> list[HeadLogits]:
        if output is None:
            self.positions.clear()
            return []
        self._state = output.state
        return output.logits
