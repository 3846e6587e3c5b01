"""A session's checkpoints: copies of its recurrent state in host memory, at the places to which later requests return.

    tools | system prompt | document    question | answer, tool's result | answer, tool's result | answer
          ^ BOUNDARY      ^ BOUNDARY  ^ SPACED   ^ PROMPT                ^ EARLIER               ^ STEP

A checkpoint has no KV cache. It uses the anchor's, so it is valid only while the anchor continues it.

A request resumes only from where every stage can. So a finished prefill's checkpoints follow from the prompt's length and
boundaries, and not from the sizes of its passes, which each stage chooses for itself.

A request replays from the last checkpoint before the place where it leaves the cached text:

- The next turn or tool step replays at most 16 tokens, and the last answer too if the prompt has changed it.
- Another chat replays nothing of the same tools and system prompt, provided that they have MIN_SYSTEM_TOKENS.
- A request that replaces the latest question replays fewer than MIN_BOUNDARY_GAP tokens before the change.
- Another question after the same document in one long message replays that message's last fifth, and at most 512 tokens.
- An earlier change in a long message replays from 2,048, 8,192 or 32,768 tokens before its end, or else from its start.
- A request that leaves the text where an earlier one did replays less than a block.

A session that has MAX_CHECKPOINTS makes space by evicting a FORK, BOUNDARY or SPACED one, but never that of the first boundary.
Checkpoints go to the disk with their conversation. Beside a discrete GPU, the memory plan includes those of its sessions, and
those of further cached conversations take at most as much host memory as the KV cache has on the GPU.
"""

import sys
from collections.abc import Iterator, Sequence
from enum import Enum
from itertools import pairwise

from dsd_core.speculation.prefix_hashes import BLOCK
from dsd_engine.llama_cpp.recurrent.pool import SequencePool, State
from dsd_engine.weights.gguf.recurrent import MAX_CHECKPOINTS

PROMPT_TAIL = 8
"""The tokens between a prompt's checkpoint and its end. Chat templates rewrite the last few in the next turn."""
MIN_FURTHER_PROMPT_ROWS = 16
"""Fewer committed tokens that arrive together after a request's first verdict are taken to be forced by a grammar."""
EARLIER_SHARE, MAX_EARLIER_SPACING = 1 / 8, 1024
"""A prefill that may yet be interrupted takes an EARLIER checkpoint once it is this share of its length, or so many tokens,
past the latest one. Copying a state to the host takes about as long as prefilling 20 tokens."""
MIN_SYSTEM_TOKENS, MIN_BOUNDARY_GAP = 64, 256
"""The fewest tokens that a checkpoint must save to be worth a pass: at the first boundary, and at any other."""
QUESTION_SHARE, MAX_QUESTION_TOKENS = 1 / 5, 512
"""The end of a long message that follows its last SPACED checkpoint, and that the next question about it may replace."""
SPACING_FACTOR = 4
"""Each further SPACED checkpoint is this many times as far from the message's end."""
MIN_SPACED_QUESTION, MIN_SPACED_TEXT = 640, 2560
"""The tokens beyond which a message gets SPACED checkpoints. A question's last one takes the pass of its EARLIER checkpoint.
In a system prompt or a tool's result, each costs a further pass."""
BOUNDARY_WEIGHT = 4
"""How much likelier a request is taken to return to a BOUNDARY or a FORK than to a SPACED checkpoint."""
UNKNOWN_END = sys.maxsize


class Checkpoint(Enum):
    PROMPT = "shortly before the end of the latest question, from where a template may rewrite a whole tool loop"
    STEP = "shortly before the end of the latest prompt that ends with a tool's result, or that precedes the latest question"
    EARLIER = "before the last whole block of the latest prompt, since a client that has restarted matches only whole blocks"
    FORK = "where a prompt left the cached text"
    BOUNDARY = "where the client expects other prompts to branch off, such as the end of a system prompt"
    SPACED = "within a long message, the denser the nearer its end"


BRANCH_POINTS = Checkpoint.FORK, Checkpoint.BOUNDARY, Checkpoint.SPACED
"""The kinds of which a session may have several. It has at most one of each other kind."""

Planned = tuple[int, Checkpoint]
"""A checkpoint to take when the anchor has that many tokens."""


class Checkpoints:
    """Decides where one session takes its checkpoints, and holds at most MAX_CHECKPOINTS of them."""

    def __init__(self, pool: SequencePool) -> None:
        self.saved: dict[State, Checkpoint] = {}
        self.planned: list[Planned] = []
        """The checkpoints of the rows that are being computed, the nearest first."""
        self.prompt_kind = Checkpoint.PROMPT
        self.prompt_tokens = 0
        """The announced length of the latest prompt, or 0."""
        self.boundaries: Sequence[int] = ()
        """The session's `CheckpointingCache.boundaries`."""
        self._of_prompt: list[Planned] = []
        """All checkpoints of the prompt that is being prefilled. They were planned for a length of `_prompt_end` tokens."""
        self._pool = pool
        self.begin_request()

    def begin_request(self) -> None:
        self.prompt_tokens = self._prompt_end = 0
        self._awaits_verdict = self._are_of_earlier_requests = True

    def of_kind(self, kind: Checkpoint) -> State | None:
        return next((state for state, own in self.saved.items() if own is kind), None)

    def plan_prefill(self, start: int, stop: int, anchor_length: int, *, wants_verdicts: bool) -> None:
        """Plan for the new committed tokens at positions [start, stop)."""
        is_prompt = self._awaits_verdict or (start < self.prompt_tokens and stop - start >= MIN_FURTHER_PROMPT_ROWS)
        self._awaits_verdict = not wants_verdicts
        if not is_prompt:
            return
        end = stop if wants_verdicts else self.prompt_tokens if self.prompt_tokens > stop else UNKNOWN_END
        if end != self._prompt_end:
            self._of_prompt = self._plan_prompt(start, end, anchor_length)
        self._prompt_end = 0 if wants_verdicts else end

        latest = self._latest()
        ahead = [(length, kind) for length, kind in self._of_prompt if length > latest]
        self.planned = [(max(length, anchor_length), kind) for length, kind in ahead if length <= stop]
        # This one depends on the size of the passes, so it is taken only if a later one will replace it.
        is_temporary = end == UNKNOWN_END or any(kind is not self.prompt_kind for _, kind in ahead)
        is_due = latest + min(EARLIER_SHARE * start, MAX_EARLIER_SPACING) < start <= stop // BLOCK * BLOCK
        if is_temporary and is_due and not self.planned:
            self.planned = [(start, Checkpoint.EARLIER)]

    def plan_fork(self, length: int, anchor_length: int) -> None:
        """Plan for a replay up to the `length` tokens after which a prompt leaves the cached text."""
        boundaries = self._new_boundaries(anchor_length, length + 1)
        self.planned = [(boundary, Checkpoint.BOUNDARY) for boundary in boundaries]
        if (fork := length // BLOCK * BLOCK) > max([anchor_length, *boundaries]):
            self.planned.append((fork, Checkpoint.FORK))

    def take_due(self, anchor: State) -> None:
        """Take the checkpoints that are planned for where a trimmed anchor is, after releasing those that they replace."""
        while self.planned and self.planned[0][0] <= anchor.length:
            _, kind = self.planned.pop(0)
            if kind not in BRANCH_POINTS:
                self._retire(kind, anchor.length)
            elif kind is not Checkpoint.FORK:
                self._release(self.of_kind(Checkpoint.EARLIER))
            self._make_room(kind)
            self.saved[self._pool.new_checkpoint(anchor.node, anchor)] = kind

    def truncate(self, length: int) -> None:
        """Release the checkpoints of more than `length` tokens, and forget the planned ones."""
        self.planned = []
        for state in list(self.saved):
            if state.node.position >= length:
                self._release(state)

    # -- where they lie ------------------------------------------------------------------------------------------------

    def _plan_prompt(self, start: int, end: int, anchor_length: int) -> list[Planned]:
        """Return the checkpoints of a prompt of `end` tokens that is new from position `start` on, the nearest first."""
        boundaries = self._new_boundaries(anchor_length, end)
        planned = [(boundary, Checkpoint.BOUNDARY) for boundary in boundaries]
        message_ends = [boundary for boundary in boundaries if boundary > start] + ([] if end == UNKNOWN_END else [end])
        for first, last in pairwise([start, *message_ends]):
            is_question = last == end and self.prompt_kind is Checkpoint.PROMPT
            if last - first > (MIN_SPACED_QUESTION if is_question else MIN_SPACED_TEXT):
                planned += [(length, Checkpoint.SPACED) for length in spaced_lengths(first, last)]
        if end == UNKNOWN_END:
            return sorted(planned, key=lambda each: each[0])

        # A checkpoint inside a chunk costs a pass. So only a question without any other gets one at its last block.
        tail = end - PROMPT_TAIL
        last_block = tail // BLOCK * BLOCK
        if self.prompt_kind is Checkpoint.PROMPT and not planned and anchor_length <= last_block < tail:
            planned.append((last_block, Checkpoint.EARLIER))
        if all(length < tail for length, _ in planned):
            planned.append((tail, self.prompt_kind))
        return sorted(planned, key=lambda each: each[0])

    def _new_boundaries(self, start: int, stop: int) -> list[int]:
        """Return the boundaries in [start, stop) that are worth a checkpoint, in order."""
        latest = max((state.length for state, kind in self.saved.items() if kind is not Checkpoint.EARLIER), default=0)
        found = []
        for boundary in sorted(each for each in self.boundaries if start <= each < stop):
            is_first = boundary == self.boundaries[0]
            if boundary > latest and (boundary >= MIN_SYSTEM_TOKENS if is_first else boundary - latest >= MIN_BOUNDARY_GAP):
                found.append(latest := boundary)
        return found

    def _latest(self) -> int:
        return max((state.length for state in self.saved), default=0)

    # -- which of them stay --------------------------------------------------------------------------------------------

    def _retire(self, kind: Checkpoint, length: int) -> None:
        """Give the checkpoint that one of `length` tokens is about to replace another role, or else release it."""
        replaced = self.of_kind(kind)
        if kind is Checkpoint.PROMPT and self._are_of_earlier_requests:  # Editing this question would replay all tokens.
            replaced = self._keep_if_later(Checkpoint.STEP, replaced)
        if kind is not Checkpoint.EARLIER:
            self._are_of_earlier_requests = False
            if replaced is not None and replaced.length <= length // BLOCK * BLOCK:
                replaced = self._keep_if_later(Checkpoint.EARLIER, replaced)
        self._release(replaced)

    def _keep_if_later(self, kind: Checkpoint, state: State | None) -> State | None:
        """Let `state` replace an earlier checkpoint of this kind. Return whichever of the two is left over."""
        held = self.of_kind(kind)
        if state is None or (held is not None and held.length >= state.length):
            return state
        self.saved[state] = kind
        return held

    def _make_room(self, new: Checkpoint) -> None:
        """Evict the branch point that saves the least, if a checkpoint of the kind `new` would exceed the bound.

        Stages take EARLIER checkpoints at different times, so that one has a place of its own, and counts for nothing.
        """
        others = sorted((state for state, kind in self.saved.items() if kind is not Checkpoint.EARLIER), key=_length)
        if len(others) + (new is not Checkpoint.EARLIER) < MAX_CHECKPOINTS:
            return
        gains = {}
        for before, state in zip([0, *map(_length, others)], others, strict=False):
            if (kind := self.saved[state]) in BRANCH_POINTS and state.length not in self.boundaries[:1]:
                gains[state] = (state.length - before) * (1 if kind is Checkpoint.SPACED else BOUNDARY_WEIGHT)
        if new not in BRANCH_POINTS and len(gains) > 1:  # The last one is the likeliest to serve the next request.
            gains.popitem()
        self._release(min(gains, key=gains.__getitem__))

    def _release(self, state: State | None) -> None:
        if state is not None:
            del self.saved[state]
            self._pool.release(state)


def spaced_lengths(start: int, stop: int) -> Iterator[int]:
    """Yield the checkpoints within a message at positions [start, stop), from its end backwards.

    Each ends a block, so that a lookup by hashes reaches it, and saves at least half as many tokens as it leaves to replay.
    """
    distance = min(MAX_QUESTION_TOKENS, int(QUESTION_SHARE * (stop - start)))
    while 2 * (stop - distance - start) >= distance:
        yield -(-(stop - distance) // BLOCK) * BLOCK
        distance = SPACING_FACTOR * max(distance, MAX_QUESTION_TOKENS)


def _length(state: State) -> int:
    return state.length
