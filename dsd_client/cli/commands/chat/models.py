"""The client of `dsd-client chat` when its model changes: by `/model`, a resumed conversation, or the swarm's switch."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from dsd_client.cli.commands.drafter_offer import offer_drafter
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.cli.terminal.spinner import SPINNER
from dsd_client.sdk.event_loop_thread import EventLoopThread
from dsd_client.sdk.lazy_resource import LazyResource
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.drafters.auto import CACHED
from dsd_client.swarm.own_node import client_with_own_node
from dsd_core.errors import DsdError
from dsd_core.planning.needs import SwarmModel
from dsd_core.waiting import backoff, reason_to_wait
from dsd_engine.weights import toy_model

DRAFTERS_OF_ANY_MODEL = ("auto", "recall", "ngram", "swarm", "none")
MAX_PAUSE_SECONDS = 2.0
"""The longest pause between attempts to open the swarm's next model, while a person waits."""


def with_model(options: GenerationOptions, model: str | SwarmModel) -> GenerationOptions:
    """Return the options for `model`. A change of model resets a named drafter and projector, which may no longer match."""
    config = options.client
    if model != absolute_name(str(config.model or toy_model.TARGET_NAME)):
        drafter = config.drafter if config.drafter in DRAFTERS_OF_ANY_MODEL else None
        config = replace(config, drafter=drafter, mmproj="none" if config.mmproj == "none" else None)
    return replace(options, client=replace(config, model=model))


def absolute_name(model: str) -> str:
    """Return a model name that resolves from any working directory."""
    name = toy_model.name_of(model)
    return str(Path(name).resolve()) if Path(name).exists() else name


def open_client(
    loop: EventLoopThread, options: GenerationOptions, cleanup: ExitStack, note: Callable[[str], None], *, may_ask: bool
) -> SwarmClient:
    """Open a client, which `cleanup` closes. If it `may_ask`, a user who has named no drafter is offered one."""
    if not may_ask or options.client.drafter:
        return _open_once_served(loop, options.client, cleanup, note)
    client = _open_once_served(loop, replace(options.client, drafter=CACHED), cleanup, note)
    offer_drafter(loop, client, options.data_dir, note)
    return client


def _open_once_served(
    loop: EventLoopThread, config: ClientConfig, cleanup: ExitStack, note: Callable[[str], None]
) -> SwarmClient:
    """Open a client. The model that the swarm is switching to is awaited until Ctrl-C."""
    pauses = backoff(MAX_PAUSE_SECONDS)
    is_switching = isinstance(config.model, SwarmModel)
    client = LazyResource(lambda: client_with_own_node(config))
    cleanup.callback(lambda: loop.run(client.close()))
    while True:
        try:
            SPINNER.start()
            try:
                return loop.run(client.get())
            finally:
                SPINNER.stop()
        except DsdError as error:
            if not is_switching or reason_to_wait(error) is None:
                raise
            if config.model is not None:
                note(f"{error.cause}; waiting for it.")
            config = replace(config, model=None)  # If the load fails, the swarm returns to its old model.
        time.sleep(next(pauses))
