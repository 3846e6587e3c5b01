"""The shell around `Turns`: the gRPC service through which gateways list the stored models, and ask the founder for one."""

import asyncio
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dsd_core.errors import Refused
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import ModelIdentity, PeerRecord, is_same_model
from dsd_core.network.access.control import AccessControl
from dsd_core.network.tls.certificates import caller
from dsd_core.planning.switch.stored import MAX_STORED_MODELS
from dsd_core.planning.switch.turns import Turns
from dsd_core.wire.orders import asker_line
from dsd_core.wire.stored_spans import stored_to_wire
from dsd_core.wire.v1 import switch_pb2, switch_pb2_grpc
from dsd_node.serving_history import read_stored_spans
from dsd_node.switching.requests import allows_auto_switch


@dataclass(frozen=True, slots=True)
class ModelDemand:
    """A stored model, and who has last asked for it."""

    model: OrderedModel
    asker: str


class SwitchService(switch_pb2_grpc.SwitchServiceServicer):
    """Every node of a private swarm lists its stored spans. Only the founder's takes the demand, and only its owner's."""

    def __init__(self, data_dir: Path | None, round_seconds: float, access: AccessControl, *, is_founder: bool) -> None:
        self._access = access
        self._data_dir = data_dir
        self._round_seconds = round_seconds
        self._is_founder = is_founder
        self._turns = Turns()
        self._models: dict[str, OrderedModel] = {}
        """The founder's own description of each model that has been in demand, by its key."""
        self._askers: dict[str, str] = {}
        self.memory_bytes: Callable[[], float] = lambda: math.inf
        """Returns the most memory that the node would give to a model, which its owner may have lowered since."""

    async def ListStored(self, request: switch_pb2.ListStoredRequest, context: Any) -> switch_pb2.ListStoredResponse:
        spans = await asyncio.to_thread(read_stored_spans, self._data_dir)
        spans = [span.within(self.memory_bytes()) for span in spans]
        return switch_pb2.ListStoredResponse(
            spans=map(stored_to_wire, spans), switches_on_request=self._is_on(), is_caller_invited=self._is_invited(context)
        )

    async def ReportDemand(self, request: switch_pb2.ReportDemandRequest, context: Any) -> switch_pb2.ReportDemandResponse:
        if not self._is_on():
            raise Refused("this node does not switch models on request", "run `dsd use` on the founder")
        if self._is_invited(context):
            raise Refused("an invitation does not let requests switch the swarm", "ask its founder to run `dsd use`")
        keys = [f"{model.manifest_hash.hex()} {model.fingerprint.hex()}" for model in request.models[:MAX_STORED_MODELS]]
        if not all(key in self._models for key in keys):
            spans = await asyncio.to_thread(read_stored_spans, self._data_dir)
            self._models = {_key(span.model): span.model for span in spans}
        askers = zip(keys, request.askers, strict=False)
        self._askers |= {key: asker_line(asker) for key, asker in askers if key in self._models}
        unknown = "the founder has not served it; run `dsd use` there"
        refusals = [self._turns.on_demand(key, self._rounds()) if key in self._models else unknown for key in keys]
        return switch_pb2.ReportDemandResponse(refusals=refusals)

    def next_model(self, served: ModelIdentity, records: Iterable[PeerRecord]) -> ModelDemand | None:
        """Return the model whose turn it is now, if that is another than `served`."""
        stages = (record for record in records if is_same_model(record.holding, served))
        self._turns.on_work({stage.peer: stage.machine.computed_tokens for stage in stages}, self._rounds())
        key = self._turns.next_model(_key(served), self._rounds())
        return ModelDemand(self._models[key], self._askers.get(key, "an app")) if key in self._models else None

    def on_switched(self, model: ModelIdentity, stopped_rounds: float) -> None:
        self._models.clear()  # The model may have another name or revision now.
        self._turns.on_switched(_key(model), stopped_rounds, self._rounds())

    def on_failed(self, model: ModelIdentity, reason: str) -> None:
        self._turns.on_failed(_key(model), reason, self._rounds())

    def _is_invited(self, context: Any) -> bool:
        """Return whether a call is another person's. The owner's machines have the founder's key, or the shared code."""
        return self._access.is_invited(caller(context), dict(context.invocation_metadata() or ()))

    def _is_on(self) -> bool:
        return self._is_founder and self._data_dir is not None and allows_auto_switch(self._data_dir)

    def _rounds(self) -> float:
        return asyncio.get_running_loop().time() / self._round_seconds


def _key(model: ModelIdentity) -> str:
    return f"{model.manifest_hash} {model.fingerprint}"
