"""The order in which a stage prefills waiting prompts: its owner's first, then the shortest remaining, with ageing."""

import math
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Generic, TypeVar

from dsd_core.speculation.frames import Frame
from dsd_core.speculation.round_clock import MIN_ROUND_TIMEOUT_SECONDS, PREFILL_TURN_SECONDS, SHORT_PROMPT_ROWS
from dsd_node.stage.chunk_sizes import WHOLE_MODEL, Route

Chunk = TypeVar("Chunk")

MAX_DECODE_ROWS = 64
"""The most queued rows with which a session still counts as decoding. A prompt that is sent as drafts exceeds it."""
UNKNOWN_PROMPT_ROWS = 4096
"""The assumed remainder of a prompt whose end has not arrived. It is constant, so such prompts run in order of arrival."""
MAX_ANNOUNCED_ROWS = 1 << 24
"""The limit exceeds any context, and a sum with it still fits a frame's field."""
AGEING_PERIOD = 5
"""One prefill pass in this many goes to the prompt that has waited longest, so that short ones cannot starve it."""
MAX_WAIT_SECONDS = 5.0
"""A prompt that has waited this long goes next, because keepalives renew its client's deadline only for a limited time."""
CHARGE_SECONDS = 60.0
"""The time constant with which a caller's charge decays. It exceeds most prefills, which could otherwise be split for free."""


@dataclass(eq=False, slots=True)
class PrefillBacklog:
    """The rows of one session that a stage has received and not yet computed."""

    caller: Hashable
    rows: int = 0
    is_complete: bool = True
    """Whether the latest row wants a verdict, as the last row of a prompt does."""
    started_at: float = 0.0
    """When the current prompt began to arrive."""
    charged_rows: int = 0
    """The rows of the current prompt that were charged to its caller."""
    taken_rows: int = 0
    """The leading rows of its latest chunk that a pass took."""
    route: Route = WHOLE_MODEL
    received_rows: int = 0
    """The rows of the current prompt that have arrived."""
    announced_rows: int = 0
    """The rows that its sender says are still to come. They size its passes, but do not rank it: a peer may lie."""
    is_owners: bool = False
    """Whether the session's client is on the node's own machine or LAN."""
    keep_alive: Callable[[], None] = lambda: None
    """Tells the session's client that the stage is still working."""
    silent_since: float = 0.0
    """When its chunk was queued, or its latest keepalive was due."""

    def add(self, frame: Frame, now: float, announced_rows: int = 0) -> None:
        if not frame.nodes:
            return
        if self.is_complete:
            self.started_at, self.charged_rows, self.received_rows = now, 0, self.rows
        self.rows += len(frame.nodes)
        self.received_rows += len(frame.nodes)
        self.announced_rows = min(announced_rows, MAX_ANNOUNCED_ROWS)
        self.is_complete = frame.nodes[-1].wants_verdict

    def is_prefill(self, frame: Frame) -> bool:
        """Return whether `frame`, the oldest of the backlog, is part of a prompt. A scored one wants all its verdicts."""
        is_long = self.rows + self.announced_rows > MAX_DECODE_ROWS
        return is_long or not all(row.wants_verdict for row in frame.nodes)

    @property
    def is_short(self) -> bool:
        """Whether so little of the prompt is left that its session counts as decoding."""
        return self.is_complete and self.rows <= MAX_DECODE_ROWS

    @property
    def client_timeout(self) -> float:
        """The seconds of silence after which a client blames its stages, and looks for another pipeline."""
        return MIN_ROUND_TIMEOUT_SECONDS + (PREFILL_TURN_SECONDS if self.rows > SHORT_PROMPT_ROWS else 0.0)

    @property
    def prompt_rows(self) -> int:
        """The estimated length of the whole prompt, without its cached prefix."""
        if self.is_complete or self.announced_rows:
            return self.received_rows + self.announced_rows
        return max(self.received_rows, UNKNOWN_PROMPT_ROWS)

    @property
    def remaining(self) -> int:
        """The estimated rows until the prompt's first token."""
        return self.rows if self.is_complete else max(self.rows, UNKNOWN_PROMPT_ROWS)


class PrefillQueue(Generic[Chunk]):
    """Holds at most one chunk of each session's prompt.

    A caller is charged for the rows that it gets while another caller waits, and the charge counts towards the length of
    its other prompts. A prompt that is split into frames or sessions therefore finishes no earlier than a whole one.
    """

    def __init__(self) -> None:
        self._chunks: dict[PrefillBacklog, tuple[Chunk, float]] = {}
        """Each waiting chunk and the time at which it was queued, oldest first."""
        self._expected: tuple[PrefillBacklog, float] | None = None
        """The prompt whose next chunk is about to be queued, and until when it keeps its place."""
        self._charges: dict[Hashable, float] = {}
        self._charged_at = -math.inf
        self._passes = 0

    def __len__(self) -> int:
        return len(self._chunks)

    def __iter__(self) -> Iterator[Chunk]:
        return (chunk for chunk, _ in self._chunks.values())

    @property
    def are_all_short(self) -> bool:
        return all(prompt.is_short for prompt in self._chunks)

    def put(self, prompt: PrefillBacklog, chunk: Chunk, now: float) -> None:
        self._chunks[prompt] = chunk, now
        prompt.silent_since = now
        self.forget(prompt)

    def discard(self, prompt: PrefillBacklog) -> None:
        self._chunks.pop(prompt, None)

    def forget(self, prompt: PrefillBacklog) -> None:
        """Stop expecting a prompt's next chunk."""
        if self._expected is not None and self._expected[0] is prompt:
            self._expected = None

    def expect(self, prompt: PrefillBacklog, until: float) -> None:
        """Keep a prompt's place while its session forwards one chunk and queues the next. Otherwise two would alternate."""
        self._expected = prompt, until

    def has_others(self, prompt: PrefillBacklog) -> bool:
        """Return whether another prompt waits, or is about to."""
        return any(other is not prompt for other in self._chunks) or (self._expected or (prompt,))[0] is not prompt

    def ready_at(self, now: float, held_until: float = -math.inf) -> float:
        """Return the earliest time for the next prefill pass, which is later than `now` if an expected prompt goes first.

        Only short prompts run before `held_until`.
        """
        if not self._chunks:
            return math.inf
        if now < held_until:
            return now if any(prompt.is_short for prompt in self._chunks) else held_until
        if self._expected is None or self._oldest_is_due(now):
            return now
        prompt, until = self._expected
        return max(now, until) if self._ranked([*self._chunks, prompt])[0] is prompt else now

    def in_order(self, now: float) -> list[tuple[PrefillBacklog, Chunk]]:
        """Return the waiting chunks in the order in which they fill the next pass."""
        prompts = self._ranked(list(self._chunks))
        if prompts and self._oldest_is_due(now):
            oldest = next(iter(self._chunks))
            prompts.sort(key=lambda prompt: prompt is not oldest)
        return [(prompt, self._chunks[prompt][0]) for prompt in prompts]

    def take(self, taken: dict[PrefillBacklog, int], now: float) -> None:
        """Remove the chunks of a pass, which has the given rows of each prompt, and charge their callers."""
        self._passes += 1
        for prompt, rows in taken.items():
            del self._chunks[prompt]
            prompt.taken_rows = rows
        decay, self._charged_at = math.exp((self._charged_at - now) / CHARGE_SECONDS), now
        self._charges = {caller: rows * decay for caller, rows in self._charges.items() if rows * decay >= 1}
        waiting = {prompt.caller for prompt in self._chunks}
        for prompt, rows in taken.items():
            if waiting - {prompt.caller}:
                self._charges[prompt.caller] = self._charges.get(prompt.caller, 0.0) + rows
                prompt.charged_rows += rows

    def due_keepalives(self, now: float) -> list[PrefillBacklog]:
        """Return the waiting prompts that have been silent for half their timeout. The caller sends their keepalives."""
        due = [prompt for prompt in self._chunks if now - prompt.silent_since >= prompt.client_timeout / 2]
        for prompt in due:
            prompt.silent_since = now
        return due

    def _oldest_is_due(self, now: float) -> bool:
        _, queued_at = next(iter(self._chunks.values()))
        return (self._passes + 1) % AGEING_PERIOD == 0 or now - queued_at >= MAX_WAIT_SECONDS

    def _ranked(self, prompts: list[PrefillBacklog]) -> list[PrefillBacklog]:
        """Sort by remaining rows, plus what the caller's other prompts were charged or still need ahead of each."""
        lengths: dict[PrefillBacklog, float] = {}
        ahead: dict[Hashable, float] = {}
        for prompt in sorted(prompts, key=lambda prompt: (prompt.remaining, prompt.started_at)):
            charge = max(0.0, self._charges.get(prompt.caller, 0.0) - prompt.charged_rows)
            lengths[prompt] = ahead[prompt.caller] = ahead.get(prompt.caller, charge) + prompt.remaining
        return sorted(lengths, key=lambda prompt: (not prompt.is_owners, lengths[prompt], prompt.started_at))
