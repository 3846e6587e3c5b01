"""The activation format that a node advertises: its operator's choice, or that of the swarm that it joins."""

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable

from dsd_core.membership.record import ModelIdentity, PeerRecord, Role, is_same_model
from dsd_core.wire.activations import Activations

log = logging.getLogger(__name__)

ADOPTION_SECONDS = 120.0
"""How long a joining node waits to learn its swarm's format. Nodes that are started together come up in any order."""


class ActivationsChoice:
    """Adopts the swarm's format once, so that peers who join later cannot lower a running node's precision."""

    def __init__(
        self, configured: str | None, model: ModelIdentity, records: Callable[[], Iterable[PeerRecord]], *, joins: bool
    ) -> None:
        self._model = model
        self._records = records
        self._adopts_until = time.monotonic() + ADOPTION_SECONDS
        usual = self._most_common()
        self._chosen = Activations(configured) if configured else usual or (None if joins else Activations.FP32)
        if usual not in (None, self._chosen):
            log.warning("the swarm uses --activations %s; a pipeline uses the most precise format among its stages", usual)

    def current(self) -> Activations | None:
        """Return the format, or None while no peer has named one and the node still waits for that."""
        if self._chosen is None:
            self._chosen = self._most_common() or (Activations.FP32 if time.monotonic() >= self._adopts_until else None)
        return self._chosen

    def _most_common(self) -> Activations | None:
        """Return the format of most of the model's nodes; in a tie, the more precise one."""
        holdings = (record.holding for record in self._records() if record.role is Role.TARGET)
        votes = Counter(holding.activations for holding in holdings if is_same_model(holding, self._model))
        return max((each for each in Activations if votes[each]), key=votes.__getitem__, default=None)
