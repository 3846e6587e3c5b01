"""A model that the gateway has loaded, and the names that models have in its APIs."""

import asyncio
import logging
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path, PurePosixPath, PureWindowsPath

from dsd_client.gateway.models.score_cache import ScoreCache
from dsd_client.gateway.protocol.errors import NotReady
from dsd_client.swarm.client import SwarmClient
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS
from dsd_core.system.tasks import cancel_all
from dsd_engine.chat.template import NO_TEMPLATE, template_source
from dsd_engine.weights.hub.names import SHORT_NAMES, announced_name
from dsd_engine.weights.hub.ollama import OLLAMA, is_same_name

log = logging.getLogger(__name__)

PROJECTOR_SEARCH_SECONDS = 3.0
"""Seconds that a listing waits to learn whether a model takes images. The search may call a hub that does not answer."""
PROJECTOR_RETRY_SECONDS = 15.0
"""Seconds after which the search for a projector is repeated. The page asks every few seconds."""


class ServedModel:
    """An open client, with the number of requests that use it."""

    def __init__(self, client: SwarmClient, name: str, cleanup: AsyncExitStack | None = None) -> None:
        """`cleanup` closes the client. Without it, the client stays its owner's."""
        self.client = client
        self.name = name
        self.score_cache = ScoreCache(client)
        self.loaded_at = int(time.time())
        self.requests = 0
        self.used_at = time.monotonic()
        self.held_at = time.monotonic()
        """When a peer list last showed a node with this model."""
        self.is_retired = False
        """Whether the model takes no new requests. It is closed once the running ones have ended."""
        self.is_second = False
        """Whether a second node keeps the model loaded. The gateway then keeps its client open too."""
        self._cleanup = cleanup
        self._search: asyncio.Task[bool] | None = None
        self._searched_at = 0.0
        if not template_source(client.target.tokenizer):
            log.warning(NO_TEMPLATE, name)

    async def takes_images(self) -> bool:
        """Return whether the model is known to have a projector."""
        if self._search is None or (self._search.done() and time.monotonic() - self._searched_at > PROJECTOR_RETRY_SECONDS):
            self._search, self._searched_at = asyncio.create_task(self.client.takes_images()), time.monotonic()
        search = self._search
        await asyncio.wait([search], timeout=max(0.0, self._searched_at + PROJECTOR_SEARCH_SECONDS - time.monotonic()))
        return search.done() and not search.cancelled() and search.result()

    def is_called(self, name: str) -> bool:
        return is_name_of(name, self.name) or is_name_of(name, self.client.target.name)

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Keep the client open during the block. Raises NotReady if the model is retired."""
        if self.is_retired:
            raise self.retirement_error()
        self.requests += 1
        try:
            yield
        finally:
            self.requests -= 1
            self.used_at = time.monotonic()

    def retirement_error(self) -> NotReady:
        return NotReady(f"the gateway has unloaded {self.name!r}", "ask again")

    async def close(self) -> None:
        await cancel_all([self._search] if self._search else [])
        if self._cleanup is not None:
            await self._cleanup.aclose()


def is_name_of(name: str, model: str) -> bool:
    """Return whether a request's `name` means the model that the swarm calls `model`. The disk is not consulted.

    Ollama's clients add the tag `latest` to a name without one, know its own models without `ollama:`, and ignore case.
    Continue rewrites a short name such as `qwen2.5-coder-1.5b` to Ollama's `qwen2.5-coder:1.5b`.
    """
    name, listed = name.lower(), advertised_name(model).lower()
    untagged, own_names = name.removesuffix(":latest"), (model.lower(), listed, listed.removesuffix(".gguf"))
    spellings = [name, untagged, announced_name(untagged).lower(), OLLAMA + name]
    if (short_name := untagged.replace(":", "-")) in SHORT_NAMES:
        spellings.append(SHORT_NAMES[short_name].lower())
    return any(is_same_name(spelling, own) for spelling in spellings for own in own_names)


def served_name(model: str) -> str:
    """Return the model's name in the API. A file, directory or DIRECTORY:QUANTISATION is named by its last path component."""
    path = Path(model).expanduser()
    if path.exists():
        return path.resolve().name if path.is_dir() else path.name  # a file may be a link to a blob that is named by its hash
    directory, _, quantisation = model.rpartition(":")
    is_local = directory and Path(directory).expanduser().is_dir()
    return f"{served_name(directory)}:{quantisation}" if is_local else advertised_name(model)


def advertised_name(model: str) -> str:
    """Return the API's name for a model that a peer names, perhaps by a path on any system. The disk is not consulted."""
    for path in (PureWindowsPath(model), PurePosixPath(model)):
        if path.is_absolute() and path.name:
            return path.name[:MAX_NAME_CHARACTERS]
    return model[:MAX_NAME_CHARACTERS]
