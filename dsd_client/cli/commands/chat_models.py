"""The client of `dsd-client chat` when its model changes: by `/model`, a resumed conversation, or the swarm's switch."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from dsd_client.cli.commands.drafter_offer import offer_drafter
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.cli.sync_client import SyncClient
from dsd_client.cli.terminal.spinner import SPINNER
from dsd_client.swarm.drafters.auto import CACHED
from dsd_core.errors import DsdError
from dsd_core.planning.needs import SwarmModel
from dsd_core.waiting import backoff, reason_to_wait
from dsd_engine.weights import toy_model

DRAFTERS_OF_ANY_MODEL = ("auto", "recall", "ngram", "swarm", "none")
MAX_PAUSE_SECONDS = 2.0
"""The longest pause between attempts to open the swarm's next model, while a person waits."""


def with_model(options: GenerationOptions, model: str | SwarmModel) -> GenerationOptions:
    """Return the options for `model`. A change of model resets a named drafter and projector, which may no longer match."""
    client = {**options.client, "model": model}
    if model != absolute_name(options.client["model"] or toy_model.TARGET_NAME):
        client["drafter"] = client["drafter"] if client["drafter"] in DRAFTERS_OF_ANY_MODEL else None
        client["mmproj"] = "none" if client.get("mmproj") == "none" else None
    return replace(options, client=client)


def absolute_name(model: str) -> str:
    """Return a model name that resolves from any working directory."""
    name = toy_model.name_of(model)
    return str(Path(name).resolve()) if Path(name).exists() else name


def open_client(options: GenerationOptions, cleanup: ExitStack, note: Callable[[str], None], *, may_ask: bool) -> SyncClient:
    """Open a client, which `cleanup` closes. If it `may_ask`, a user who has named no drafter is offered one."""
    if not may_ask or options.client["drafter"]:
        return _open_once_served(dict(options.client), cleanup, note)
    client = _open_once_served({**options.client, "drafter": CACHED}, cleanup, note)
    offer_drafter(client, Path(options.client["data_dir"]), note)
    return client


def _open_once_served(given: dict[str, Any], cleanup: ExitStack, note: Callable[[str], None]) -> SyncClient:
    """Open a client with the `given` arguments. The model that the swarm is switching to is awaited until Ctrl-C."""
    pauses = backoff(MAX_PAUSE_SECONDS)
    is_switching = isinstance(given["model"], SwarmModel)
    while True:
        try:
            SPINNER.start()
            try:
                return cleanup.enter_context(SyncClient(**given))
            finally:
                SPINNER.stop()
        except DsdError as error:
            if not is_switching or reason_to_wait(error) is None:
                raise
            if given["model"] is not None:
                note(f"{error.cause}; waiting for it.")
            given["model"] = None  # If the load fails, the swarm returns to its old model.
        time.sleep(next(pauses))
