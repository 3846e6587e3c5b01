"""The client that a gateway opens for a model that is only stored."""

from collections.abc import Mapping
from typing import Any

from dsd_client.client import Client
from dsd_client.peers.model_choice import open_served
from dsd_client.peers.swarm import Swarm
from dsd_client.target_model import TargetModel
from dsd_core.planning.needs import ordered_model
from dsd_core.planning.switch.stored import StoredModel
from dsd_engine.model.interface import Model


class StoredClient(Client):
    """It tokenizes and validates requests, and needs no pipeline."""

    def __init__(self, stored: StoredModel, options: Mapping[str, Any]) -> None:
        super().__init__(**{**options, "drafter": "none", "audit": None, "keep": False})
        self.stored = stored

    async def context_length(self) -> int:
        return self.stored.context_tokens

    async def _open_model(self, swarm: Swarm) -> Model:
        await swarm.roster.served_models(wait=False)  # Peers may have to send the header.
        return await open_served(ordered_model(self.stored.model), swarm, self.stored.model.weights_root)

    async def _first_context_length(self, swarm: Swarm, target: TargetModel) -> int:
        return self.stored.context_tokens
