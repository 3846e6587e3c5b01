"""The blocking client of the terminal's chat, which needs more than the SDK shows."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

from dsd_client.processing.images.encoder import ImageEncoder
from dsd_client.sdk import client, sync_client
from dsd_client.sdk.sync_client import SyncAnswers as SyncAnswers
from dsd_client.swarm.client import SwarmClient


class _ClientOfACommand(client.Client):
    def _wording(self) -> AbstractContextManager[None]:
        return nullcontext()


class SyncClient(sync_client.SyncClient):
    """Use it in a `with` statement. Its errors name flags, and not Python's arguments."""

    _client_class = _ClientOfACommand

    def replace_drafter(self, drafter: str) -> None:
        """Let later sessions draft with `drafter`. See `Client.replace_drafter`."""
        self._calls.run(self._swarm.replace_drafter(drafter))

    def forget_chats(self, names: Sequence[str]) -> None:
        """Have the nodes remove the prefixes of deleted chats. See `Client.forget_chats`."""
        self._calls.run(self._swarm.forget_chats(names))

    @property
    def drafter_name(self) -> str:
        return self._swarm.drafter_name

    @property
    def images(self) -> ImageEncoder:
        return self._swarm.images

    @property
    def _swarm(self) -> SwarmClient:
        return self._client._open_swarm
