"""Turns reports on the swarm into lines for the terminal: who has left, when it answers again, and how well."""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from dsd_core.reporting.memory_advice import price_of_context

AGENT_TOKENS = 32_768
"""The context length that coding agents need, and that nodes aim at."""
ABSENCE_SECONDS = 3.0
"""How long a machine that the model does not need must be gone to be named. A busy one is often suspected for a moment."""
MAX_OUTAGES, STEADY_SECONDS = 3, 120.0
"""The outages within that time after which one line stands for all further ones, until the swarm has been steady."""
SETTLED_SECONDS = 30.0
"""How long a state must last to be told while the swarm is unsteady."""
UNSPLIT = "each machine holds all layers, so the model is not split; to try a split, give each less than it needs with --memory"


class SwarmNews:
    """`tell` is called several times a second, with the time in seconds."""

    def __init__(
        self,
        say: Callable[[str], None],
        say_ready: Callable[[], None],
        remedy_for_flapping: str = "check its network, or take it out with `dsd down`",
    ) -> None:
        self._remedy_for_flapping = remedy_for_flapping
        self._say = say
        self._say_ready = say_ready
        self._report: Mapping[str, Any] = {}
        self._outage: str | None = None
        self._changed_at = 0.0
        self._outages: deque[float] = deque(maxlen=MAX_OUTAGES)
        self._is_unsteady = False
        self._told_outage: str | None = None
        self._told_context: object = None
        self._told_draft_model: str | None = None
        self._has_told_unsplit = False
        self._told_better_split: str | None = None
        self._gone_since: dict[str, float] = {}
        self._told_gone: set[str] = set()

    def note(self, report: Mapping[str, Any]) -> None:
        """Take a gateway's `HomeReport`. A node's has only `outage`, `is_ready` and `missed_machine`."""
        self._report = report

    def note_new_model(self) -> None:
        """The gateway has just said that it is ready, with a model of which nothing has been told."""
        self._report, self._outage, self._told_outage, self._told_context, self._told_draft_model = {}, None, None, None, None
        self._has_told_unsplit = False

    def tell(self, now: float) -> None:
        if self._report:
            self._follow_outage(now)
            if not self._is_unsteady or now - self._changed_at >= SETTLED_SECONDS:
                self._tell_outage()
                self._tell_departures(now)
                self._tell_capacity()
                self._tell_better_split()

    def _follow_outage(self, now: float) -> None:
        # An outage lasts until the swarm answers again, also while another machine loads the layers.
        outage = self._report["outage"] or (None if self._report["is_ready"] else self._outage)
        if bool(outage) != bool(self._outage):
            self._changed_at = now
        if outage and not self._outage and self._report["missed_machine"]:
            was_unsteady = self._is_unsteady
            self._is_unsteady = len(self._outages) == MAX_OUTAGES and now - self._outages[0] < STEADY_SECONDS
            self._is_unsteady |= was_unsteady and now - self._outages[-1] < STEADY_SECONDS
            self._outages.append(now)
            if self._is_unsteady and not was_unsteady:
                self._told_outage = outage
                who = self._report["missed_machine"]
                self._say(f"warning: {who} keeps leaving and returning; {self._remedy_for_flapping}")
        self._outage = outage

    def _tell_outage(self) -> None:
        if self._outage and self._outage != self._told_outage:
            self._say(f"waiting: {self._outage}")
        elif self._told_outage and not self._outage:
            self._say_ready()
        self._told_outage = self._outage

    def _tell_departures(self, now: float) -> None:
        departed: Mapping[str, str] = self._report.get("departed", {})
        self._gone_since = {peer: self._gone_since.get(peer, now) for peer in departed}
        self._told_gone &= departed.keys()
        for peer, text in departed.items():
            if text in (self._outage or ""):
                self._told_gone.add(peer)
            elif peer not in self._told_gone and now - self._gone_since[peer] >= ABSENCE_SECONDS:
                self._told_gone.add(peer)
                self._say(f"note: {text}")

    def _tell_capacity(self) -> None:
        tokens, longest, draft_model = map(self._report.get, ("context_length", "model_context_length", "draft_model"))
        if tokens and longest and tokens != self._told_context:
            self._told_context = tokens
            self._say(f"context: {describe_context(tokens, longest, self._report['context_limits'])}")
        if draft_model and draft_model != self._told_draft_model:
            self._say(f"drafter: {draft_model} is in use")
        self._told_draft_model = draft_model
        if self._report.get("whole_copies", 0) > 1 and not self._has_told_unsplit:
            self._has_told_unsplit = True
            self._say(f"note: {UNSPLIT}")

    def _tell_better_split(self) -> None:
        better = self._report.get("better_split")
        if better and better != self._told_better_split:
            self._say(f"note: {better}")
        self._told_better_split = better


def describe_context(tokens: int, longest: int, limits: Mapping[str, int]) -> str:
    """Say how long a request may be, and how to get more if agents need it and the model has it.

    `limits` has the tokens that each machine admits. The option applies to one machine, so those that need it are named.
    """
    wanted = min(AGENT_TOKENS, longest)
    if tokens >= wanted:
        return f"{tokens:,} tokens" + (", the model's limit" if tokens >= longest else "")
    short = " and ".join(sorted(machine for machine, limit in limits.items() if limit < wanted)) or "each machine"
    advice = f"for more, add a machine, or run `dsd up --context-length {wanted}` on {short}"
    return f"{tokens:,} of the model's {longest:,} tokens; {advice}, {price_of_context(wanted)}"
