"""Checks a node's own copy of a model against the root that the founder has signed."""

import asyncio
import logging
import time

from dsd_core.errors import InvalidWeights, NoPeers, PeerLost
from dsd_engine.loader.find import with_settings
from dsd_engine.loader.shared_models import PeerModels, is_complete, local_identity, require_same_weights
from dsd_engine.model.interface import Model

log = logging.getLogger(__name__)

FOUNDER_WAIT_SECONDS = 60.0
"""How long a starting node waits for each percent of the founder's hashing."""
LOOK_SECONDS, RETRY_SECONDS = 2.0, 300.0
"""The intervals at which an unchecked node looks for the root, and asks again for a hash list that no peer had."""
REPORT_SECONDS = 15.0


class CopyCheck:
    """Each file is checked once: before the node claims layers, or else as soon as the root is known. Keep `run` going."""

    def __init__(self, models: PeerModels) -> None:
        self._models = models
        self._passed: set[str] = set()
        self._retry_at = 0.0
        self._reported_at = 0.0
        self._is_closed = False
        self.served: Model | None = None
        """The model that the node serves now."""

    def checked(self, model: Model, root: str = "", *, may_replace: bool) -> Model:
        """Return `model` unless its file differs from the founder's. Runs in a thread.

        With `may_replace`, the founder's weights from peers take the place of such a file. Otherwise this raises
        InvalidWeights. `root` is that of the founder's order, if it has one.
        """
        if not self._is_due(model) or not (root := root or self._models.peers.founders_root(model.shape, FOUNDER_WAIT_SECONDS)):
            return model
        try:
            founders = self._models.open(model.name, root, is_only_compared=True)
        except NoPeers as error:
            self._retry_at = time.monotonic() + RETRY_SECONDS
            log.info("this node's copy of the model cannot be checked yet: %s", error.cause)
            return model
        self._reported_at = time.monotonic()
        try:
            require_same_weights(model, founders, self._on_progress)
        except InvalidWeights as error:
            if not (may_replace and is_complete(founders)):
                raise
            log.warning("%s; this node takes its layers from its peers instead", error.cause)
            return with_settings(founders, model.shape.settings)
        self._passed.add(local_identity(model))
        log.info("this node's copy of the model matches the founder's root")
        return model

    async def run(self) -> None:
        """Check the served model if that was not possible at its start. Raises InvalidWeights, which ends the node."""
        try:
            while True:
                await asyncio.sleep(LOOK_SECONDS)
                model = self.served
                if model and time.monotonic() >= self._retry_at and await self._models.peers.has_other_founder():
                    await asyncio.to_thread(self.checked, model, may_replace=False)
        finally:
            self._is_closed = True

    def _is_due(self, model: Model) -> bool:
        return local_identity(model) not in {"", *self._passed}

    def _on_progress(self, fraction: float) -> None:
        if self._is_closed:
            raise PeerLost("the node has stopped")
        if time.monotonic() >= self._reported_at + REPORT_SECONDS:
            self._reported_at = time.monotonic()
            log.info("checked %d%% of this node's copy of the model against the founder's root", 100 * fraction)
