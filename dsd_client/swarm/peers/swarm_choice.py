"""The swarm that a client joins, the model that it uses there, and the nodes that it trusts."""

import os
from collections.abc import Sequence
from pathlib import Path

from dsd_client.swarm.peers.model_choice import find_target, open_served
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.trust_list import trusted_nodes
from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import HomeFiles
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.transport import transport
from dsd_core.planning.needs import SwarmModel
from dsd_core.system.atomic_file import remove_leftovers
from dsd_engine.model.interface import Model


class SwarmChoice:
    """Completes a client's `join` and model from a running `dsd up`, and from the last swarm."""

    def __init__(
        self,
        join: Sequence[str],
        model: str | os.PathLike[str] | SwarmModel | None,
        data_dir: str | os.PathLike[str] | None,
        insecure_loopback: bool,
        trust: Sequence[str] | None,
    ) -> None:
        if not (join or data_dir or insecure_loopback) and (home := HomeFiles()).is_running():
            found = home.client_options()
            join, data_dir, model = found["join"], found["data_dir"], model or found["model"]
            trust = found.get("trust") if trust is None else trust
        self.data_dir = Path(data_dir).expanduser() if data_dir else None
        if self.data_dir:
            remove_leftovers(self.data_dir)
        self.banned = BannedPeers(self.data_dir)
        self._last = LastSwarm(self.data_dir)
        self._seeds = self._last.seeds(join)
        self._trusted = None if insecure_loopback and trust is None else trusted_nodes(trust, self._seeds)
        if self._trusted and insecure_loopback:
            raise UsageError("nodes without TLS have no ids to trust", "leave out --trust or --insecure-loopback")
        self._insecure_loopback = insecure_loopback
        self._model = model if model is None or isinstance(model, SwarmModel) else os.fspath(model)

    @property
    def has_trust_list(self) -> bool:
        return self._trusted is not None

    @property
    def is_public(self) -> bool:
        return not self._insecure_loopback and self._seeds.anchor is None

    def connect(self) -> Swarm:
        secret, invitation = self._seeds.secret, self._seeds.invitation
        ends = transport(self.data_dir, insecure_loopback=self._insecure_loopback, secret=secret, invitation=invitation)
        return Swarm(self._seeds, ends, self._last, self.banned, self._trusted)

    async def open_model(self, swarm: Swarm) -> Model:
        if isinstance(self._model, SwarmModel):
            return await open_served(self._model, swarm)
        return await find_target(self._model, swarm)
