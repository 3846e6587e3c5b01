"""Gives the default model the drafter that `dsd up` names, whenever that changes, without a restart."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakKeyDictionary

from dsd_client.gateway.models.model_pool import ModelPool
from dsd_client.gateway.models.served_model import ServedModel
from dsd_core.errors import DsdError

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5


async def follow_drafter(pool: ModelPool, first: str | None, wanted: Callable[[], str | None]) -> None:
    """Run until cancelled. Models open with the drafter `first`. `wanted` may block, and returns None to leave things alone."""
    given: WeakKeyDictionary[ServedModel, str] = WeakKeyDictionary()
    while True:
        drafter = None
        with suppress(DsdError):  # The launcher's files are being edited.
            drafter = await asyncio.to_thread(wanted)
        model = pool.default
        is_changed = model and not model.is_retired and drafter and drafter != given.get(model, first)
        if model and drafter and is_changed and not (model.requests and model.client.has_draft_model):
            given[model] = drafter
            try:
                with model.in_use():
                    await model.client.replace_drafter(drafter)
            except DsdError as error:
                log.warning("%s", error)
        await asyncio.sleep(POLL_SECONDS)
