"""Round-trip timing and adaptive timeouts for a lane."""

from dataclasses import dataclass, field

from dsd_core.speculation.ids import ROOT, TreeTokenId

MIN_ROUND_TIMEOUT_SECONDS = 2.0
"""The minimum adaptive timeout of a lane, in seconds. A brief network or OS pause should not cause a failover."""
TIMEOUT_ROUNDS = 8
"""A lane's timeout, as a multiple of its smoothed round-trip time."""
OWN_PAUSE_SECONDS = 0.25
"""A deadline noticed this many seconds late means that the client itself was paused: a running loop is late by milliseconds."""
MAX_CAPACITY_WAIT_SECONDS = 900.0
"""The maximum number of seconds for which a stage may extend its deadline by reporting that it waits for KV capacity."""
TRANSFER_MARGIN, MAX_TRANSFER_SECONDS = 2.0, 60.0
"""A deadline is extended by this multiple of the predicted transfer time. The limit bounds the effect of a false bandwidth."""
SHORT_PROMPT_ROWS, PREFILL_TURN_SECONDS = 16, 5.0
"""A longer prompt may wait this long at a stage, without keepalives, while other prompts take their turns."""
MAX_UNREPORTED_ROWS = 1024
"""The most rows that cross a link before the stages report progress or send a keepalive, if they do so at all."""
SMOOTHING = 1 / 8
"""The weight of the latest sample in the smoothed round-trip time, as in TCP (RFC 6298)."""


@dataclass(frozen=True, slots=True)
class _Flight:
    sent_at: float
    is_round: bool


@dataclass(slots=True)
class RoundClock:
    """The adaptive timeout of one lane. `longest` is the maximum in seconds, and applies until a round is known."""

    longest: float
    deadline: float = 0.0
    """The time at which the pending verdict is overdue; meaningless while none is pending."""
    row_seconds: float = field(default=0.0, kw_only=True)
    """The time to transmit one row over the lane's slow links."""
    first_timeout: float | None = field(default=None, kw_only=True)
    """The timeout until a round is measured, if the stages send keepalives. It applies once they have opened the session."""
    _hears_keepalives: bool = field(default=False, init=False)
    _rows: int = field(default=0, init=False)
    """The rows in flight."""
    _transfer: float = field(default=0.0, init=False)
    """The part of the deadline that allows for transmitting the rows in flight."""
    _timeout: float = 0.0
    _smoothed: float | None = None
    _waits_since: float | None = None
    """The time at which a stage first reported waiting for KV capacity; None once a verdict has arrived."""
    _extended: bool = False
    """Whether the current deadline has already been extended for a pause of the client."""
    _flights: dict[TreeTokenId, _Flight] = field(default_factory=dict)
    """The timed frames in flight, keyed by the id of their last row."""

    def sent(self, row: TreeTokenId, now: float, *, is_round: bool = True) -> None:
        """Start timing the frame that ends with `row`. A catch-up frame is not a round, but its time bounds that of one."""
        self._flights[row] = _Flight(now, is_round)

    def wait(self, now: float, *, frames_to_catch_up: int = 0) -> None:
        """Set the deadline for a verdict. Without keepalives, each of a prefill's `frames_to_catch_up` gets the maximum."""
        if self._hears_keepalives:
            takes_turns = frames_to_catch_up and self._rows > SHORT_PROMPT_ROWS
            self._timeout = min(self.longest, self._usual_timeout() + (PREFILL_TURN_SECONDS if takes_turns else 0.0))
        else:
            self._timeout = self.longest * frames_to_catch_up or self._usual_timeout()
        self.restart_timeout(now)
        self._extended = False

    def on_open(self, now: float) -> None:
        """Note that every stage has opened the session, and so sends keepalives if it can."""
        if self.first_timeout is not None and not self._hears_keepalives:
            self._hears_keepalives = True
            self.allow_transfer(self._rows)
            self.wait(now, frames_to_catch_up=1)

    def on_prefill_progress(self, now: float) -> None:
        """Give the next chunk of a prefill a new timeout, and the full time for which a stage may report waiting."""
        self._waits_since = None
        self.wait(now, frames_to_catch_up=1)

    def allow_transfer(self, rows: int) -> None:
        """Allow for `rows` rows in flight, behind which the pending verdict may have to cross the slow links."""
        self._rows = rows = min(rows, MAX_UNREPORTED_ROWS) if self._hears_keepalives else rows
        transfer = min(TRANSFER_MARGIN * rows * self.row_seconds, MAX_TRANSFER_SECONDS)
        self.deadline += max(0.0, transfer - self._transfer)
        self._transfer = transfer

    def is_overdue(self, now: float) -> bool:
        """Return whether the deadline has passed. If the client itself was paused, restart the timeout once."""
        if now - self.deadline > OWN_PAUSE_SECONDS and not self._extended:
            self._extended = True
            self.restart_timeout(now)
        return now >= self.deadline

    def restart_timeout(self, now: float) -> None:
        """Restart the timeout, because the lane has shown that it is alive."""
        self.deadline = now + self._timeout + self._transfer

    def wait_for_capacity(self, now: float) -> None:
        """Restart the timeout on a keepalive, for at most MAX_CAPACITY_WAIT_SECONDS in total."""
        if self._waits_since is None:
            self._waits_since = now
        if now - self._waits_since < MAX_CAPACITY_WAIT_SECONDS:
            self.restart_timeout(now)

    def measure(self, row: TreeTokenId, now: float) -> float | None:
        """Record the verdict for `row`, and return the seconds of the round whose frame it ended, or None if it ended none."""
        self._waits_since = None
        flight = self._flights.pop(row, None)
        if flight is None:
            return None
        seconds = now - flight.sent_at
        self._smoothed = seconds if self._smoothed is None else self._smoothed + SMOOTHING * (seconds - self._smoothed)
        return seconds if flight.is_round else None

    def on_streamed(self, round_seconds: float, now: float) -> None:
        """Count streamed verdicts like those of a frame that took so long, and set the deadline for the next ones."""
        self.sent(ROOT, now - round_seconds)
        self.measure(ROOT, now)
        self.wait(now)

    def forget_flights(self) -> None:
        self._flights.clear()

    def _usual_timeout(self) -> float:
        if self._smoothed is None:
            return min(self.longest, self.first_timeout) if self._hears_keepalives and self.first_timeout else self.longest
        return min(self.longest, round_timeout(self._smoothed))


def round_timeout(round_seconds: float) -> float:
    return max(MIN_ROUND_TIMEOUT_SECONDS, TIMEOUT_ROUNDS * round_seconds)
