"""The `--activations` setting that a node advertises: its operator's choice, or that of the swarm that it joins."""

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable

from dsd_core.activations.choice import AUTO, EXACT, fixed_format
from dsd_core.activations.formats import Activations
from dsd_core.membership.record import ModelIdentity, PeerRecord, Role, is_same_model

log = logging.getLogger(__name__)

ADOPTION_SECONDS = 120.0
"""How long a joining node waits to learn its swarm's setting. Nodes that are started together come up in any order."""
_SETTINGS = (EXACT, *(each.value for each in Activations if each is not Activations.FP32), AUTO)
"""The values that a record may have, in the order that breaks a tie."""


class ActivationsChoice:
    """Adopts the swarm's setting once, so that peers who join later cannot lower a running node's precision."""

    def __init__(
        self, configured: str | None, model: ModelIdentity, records: Callable[[], Iterable[PeerRecord]], *, joins: bool
    ) -> None:
        self._model = model
        self._records = records
        self._adopts_until = time.monotonic() + ADOPTION_SECONDS
        usual = self._most_common()
        self._chosen = (EXACT if configured == Activations.FP32 else configured) or usual or (None if joins else AUTO)
        if usual not in (None, self._chosen):
            advice = "a pipeline uses the most precise format among its stages"
            log.warning("the swarm uses --activations %s; %s", fixed_format(usual or "") or AUTO, advice)

    def current(self) -> str | None:
        """Return the setting for the node's record, or None while no peer has named one and the node still waits for that."""
        if self._chosen is None:
            self._chosen = self._most_common() or (AUTO if time.monotonic() >= self._adopts_until else None)
        return self._chosen

    def _most_common(self) -> str | None:
        """Return the setting of most of the model's nodes."""
        holdings = (record.holding for record in self._records() if record.role is Role.TARGET)
        votes = Counter(holding.activations for holding in holdings if is_same_model(holding, self._model))
        return max((each for each in _SETTINGS if votes[each]), key=votes.__getitem__, default=None)
