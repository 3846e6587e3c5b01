"""A session's checkpoints: copies of its recurrent state in host memory, at the places to which later requests return.

    system prompt | question | answer, tool's result | answer, tool's result | answer
                  ^ FORK    ^ PROMPT                ^ EARLIER               ^ STEP

A checkpoint has no KV cache. It uses the anchor's, so it is valid only while the anchor continues it.
"""

import sys
from enum import Enum

from dsd_core.backends.llama_cpp.recurrent.pool import SequencePool, State
from dsd_core.decoding.prefix_hashes import BLOCK

PROMPT_TAIL = 8
"""The tokens between a prompt's checkpoint and its end. Chat templates rewrite the last few in the next turn."""
MIN_FURTHER_PROMPT_ROWS = 16
"""Fewer committed tokens that arrive together after a request's first verdict are taken to be forced by a grammar."""
EARLIER_SHARE, MAX_EARLIER_SPACING = 1 / 8, 1024
"""A prefill takes an EARLIER checkpoint once it is this share of its length, or so many tokens, past the latest one. Copying a
state to the host takes about as long as prefilling 20 tokens."""


class Checkpoint(Enum):
    PROMPT = "shortly before the end of the latest question, from where a template may rewrite a whole tool loop"
    STEP = "shortly before the end of the latest prompt that ends with a tool's result, or that precedes the latest question"
    EARLIER = "before the last whole block of the latest prompt, since a client that has restarted matches only whole blocks"
    FORK = "where a prompt left the cached text, such as the end of a system prompt"


class Checkpoints:
    """Decides where one session takes its checkpoints, and holds them."""

    def __init__(self, pool: SequencePool) -> None:
        self.saved: dict[Checkpoint, State] = {}
        self.planned: list[tuple[int, Checkpoint]] = []
        """The checkpoints to take, each when the anchor has that many tokens, the nearest first."""
        self.prompt_kind = Checkpoint.PROMPT
        self.prompt_tokens = 0
        """The announced length of the latest prompt, or 0."""
        self._pool = pool
        self.begin_request()

    def begin_request(self) -> None:
        self.prompt_tokens = 0
        self._awaits_verdict = self._are_of_earlier_requests = True

    def plan_prefill(self, start: int, stop: int, anchor_length: int, *, wants_verdicts: bool) -> None:
        """Plan for the new committed tokens at positions [start, stop).

        A checkpoint inside a chunk costs a pass. So only a question gets one at its last block, and a tool step makes do with
        the start of a chunk, or with the checkpoint of the step before.
        """
        is_prompt = self._awaits_verdict or (start < self.prompt_tokens and stop - start >= MIN_FURTHER_PROMPT_ROWS)
        self._awaits_verdict = not wants_verdicts
        if not is_prompt:
            return
        latest = max((state.length for state in self.saved.values()), default=0)
        end = stop if wants_verdicts else self.prompt_tokens if self.prompt_tokens > stop else sys.maxsize
        tail = end - PROMPT_TAIL
        last_block = tail // BLOCK * BLOCK
        if self.prompt_kind is Checkpoint.PROMPT and max(anchor_length, latest + 1) <= last_block <= min(stop, tail - 1):
            self.planned.append((last_block, Checkpoint.EARLIER))
        elif latest + min(EARLIER_SHARE * start, MAX_EARLIER_SPACING) < start <= min(last_block, stop // BLOCK * BLOCK):
            self.planned.append((start, Checkpoint.EARLIER))
        if latest < tail <= stop:
            self.planned.append((max(tail, anchor_length), self.prompt_kind))
        self.planned.sort(key=lambda each: each[0])

    def plan_fork(self, length: int, anchor_length: int) -> None:
        """Plan for a replay up to the `length` tokens after which a prompt leaves the cached text."""
        if (boundary := length // BLOCK * BLOCK) > anchor_length:
            self.planned = [(boundary, Checkpoint.FORK)]

    def take_due(self, anchor: State) -> None:
        """Take the checkpoints that are planned for where a trimmed anchor is."""
        while self.planned and self.planned[0][0] <= anchor.length:
            _, kind = self.planned.pop(0)
            replaced = self.saved.pop(kind, None)
            self.saved[kind] = self._pool.new_checkpoint(anchor.node, anchor)
            if kind is Checkpoint.PROMPT and self._are_of_earlier_requests:  # Editing this question would replay all tokens.
                replaced = self._keep_if_later(Checkpoint.STEP, replaced)
            if kind in (Checkpoint.PROMPT, Checkpoint.STEP):
                self._are_of_earlier_requests = False
                if replaced is not None and replaced.length <= anchor.length // BLOCK * BLOCK:
                    replaced = self._keep_if_later(Checkpoint.EARLIER, replaced)
            if replaced is not None:
                self._pool.release(replaced)

    def truncate(self, length: int) -> None:
        """Release the checkpoints of more than `length` tokens, and forget the planned ones."""
        self.planned = []
        for kind, state in list(self.saved.items()):
            if state.node.position >= length:
                self._pool.release(self.saved.pop(kind))

    def _keep_if_later(self, kind: Checkpoint, state: State | None) -> State | None:
        """Let `state` replace an earlier checkpoint of this kind. Return whichever of the two is left over."""
        held = self.saved.get(kind)
        if state is None or (held is not None and held.length >= state.length):
            return state
        self.saved[kind] = state
        return held
