"""Decides whether a session's replicas verify drafts, or rest while the leading lane decodes alone.

A replica gains time only on a draft that is right and was made before the verdict that it anticipates. Its frames cost the
client time on every token. The account weighs one against the other, in tokens' time. The policy still probes its drafter while
the replicas rest, and drafts need not be sent to be judged, so one that is right brings them back.
"""

from dataclasses import dataclass, field

from dsd_core.speculation.schedules.plan import Measurements
from dsd_core.speculation.schedules.retry import Retry

TOKEN_COST = 1 / 16
"""The gain per token that replicas must bring. It is about a host's time for their frames, if a pass takes 20 ms."""
TRIAL_BALANCE, MAX_BALANCE = 8 * TOKEN_COST, 32 * TOKEN_COST
"""Replicas rest after 8 tokens without a gain at the start of a trial, and after 32 however much they have gained."""


@dataclass(slots=True)
class ReplicaAccount:
    """The recent gain of replicas beyond their cost. They are in use while that `pays`."""

    _balance: float = TRIAL_BALANCE
    _retry: Retry = field(default_factory=Retry)

    @property
    def pays(self) -> bool:
        return self._balance > 0

    def begin_request(self) -> None:
        """Try the replicas again, unless such trials have failed lately."""
        if self._retry.begin_request():
            self._balance = max(self._balance, TRIAL_BALANCE)

    def on_committed(self, measured: Measurements, *, had_right_draft: bool) -> None:
        """Record a committed token. One that `had_right_draft` takes a draft step instead of a round (DSI's Proposition 1)."""
        gain = 1 - measured.draft_seconds / measured.plain_seconds if had_right_draft else 0.0
        self._balance = min(max(self._balance + gain - TOKEN_COST, 0.0), MAX_BALANCE)
        self._retry.on_committed(was_useful=self.pays)
