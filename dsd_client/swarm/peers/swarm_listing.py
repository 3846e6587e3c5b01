"""The models of a swarm as one peer list shows them, and the choice of its default model. It does no I/O."""

from dataclasses import dataclass
from functools import cached_property

from dsd_core.membership.departures import Departure
from dsd_core.membership.orders import Order
from dsd_core.membership.record import ModelIdentity, PeerRecord, State, is_same_model
from dsd_core.planning.model_mismatch import covers
from dsd_core.planning.needs import SwarmModel, held_models, second_models, served_models
from dsd_core.reporting.missing_machines import describe_outage
from dsd_core.reporting.other_models import OtherModel, describe_second_models
from dsd_engine.weights import toy_model


@dataclass(frozen=True)
class SwarmListing:
    """The live target nodes of all models, and the founder's latest order."""

    records: tuple[PeerRecord, ...] = ()
    order: Order | None = None
    departed: tuple[Departure, ...] = ()
    """The nodes that have recently left or stopped answering, the latest first."""
    silence: str | None = None
    """Why this list is out of date, with a remedy, if all peers have stopped answering since it arrived."""
    incompatible: tuple[PeerRecord, ...] = ()
    """The live machines of another protocol."""

    @property
    def is_private(self) -> bool:
        """Whether the founder of a private swarm has ordered the model, so that no stranger is among the nodes."""
        return self.order is not None and not self.order.is_public

    def outage(self, model: ModelIdentity) -> str | None:
        """Name the machines without which `model` is incomplete, and say what to do. Return None if there is none."""
        return describe_outage(model, [*self.records, *self.incompatible], self.departed)

    @cached_property
    def served(self) -> list[SwarmModel]:
        """The models whose layers are all served or loading, or else the partly covered ones. The most widespread is first."""
        return served_models(self.records)

    @cached_property
    def seconds(self) -> list[SwarmModel]:
        """The models that only second nodes serve or load. None of them is in `served`, or becomes the default."""
        return second_models(self.records)

    @cached_property
    def kept(self) -> list[OtherModel]:
        """The models of `dsd up --also`, including those whose second nodes are down."""
        return describe_second_models(self.records, self.departed)

    def is_kept(self, model: ModelIdentity) -> bool:
        """Return whether a second node has held `model` lately, and its machine is still set to keep it."""
        names = {each.name for each in self.kept}
        records = (*self.records, *(each.record for each in self.departed))
        return any(each.is_second and each.holding.model in names and is_same_model(each.holding, model) for each in records)

    @cached_property
    def _held(self) -> list[SwarmModel]:
        return [*held_models(self.records), *self.seconds]

    def held(self, model: ModelIdentity) -> SwarmModel | None:
        """Return the swarm's description of `model`, or None if no node serves or loads any of its layers."""
        return next((each for each in self._held if is_same_model(each, model)), None)

    def holders(self, model: ModelIdentity) -> list[PeerRecord]:
        """Return the nodes that serve or load layers of `model`."""
        active = (record for record in self.records if record.state is not State.DRAINING)
        return [record for record in active if is_same_model(record.holding, model)]

    def is_ready(self, model: ModelIdentity) -> bool:
        """Return whether every layer of `model` is on a node that accepts sessions."""
        serving = [record.holding for record in self.holders(model) if record.state is State.SERVING]
        return bool(serving) and covers([holding.span for holding in serving], serving[0].num_layers)

    def default(self) -> SwarmModel | None:
        """Return the model for requests that name none: the ordered one, else the toy, else a widespread one."""
        if self.order is not None and (ordered := self.held(self.order.current)):
            return ordered
        toys = [model for model in self.served if model.names[0].partition(":")[0] == toy_model.TARGET_NAME]
        return next(iter([*toys, *filter(self.is_ready, self.served), *self.served]), None)

    def successor(self, current: ModelIdentity) -> SwarmModel | None:
        """Return the model that replaces `current` as the default, or None. It may still be loading if `current` is not ready.

        Without an order, a model is replaced only once no node holds it, so the outage of one node changes nothing.
        """
        if self.order is None:
            return None if self.held(current) else next(filter(self.is_ready, self.served), None)
        wanted = self.held(self.order.current)
        if wanted is None or is_same_model(wanted, current):
            return None
        return wanted if self.is_ready(wanted) or not self.is_ready(current) else None
