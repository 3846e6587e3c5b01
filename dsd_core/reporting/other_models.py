"""Describes the models that a swarm keeps loaded beside one of them, for the status, the page and error messages."""

from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.errors import ErrorText
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import ModelIdentity, PeerRecord, State, is_same_model
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS, covers
from dsd_core.planning.needs import served_models
from dsd_core.reporting.missing_machines import describe_leaving, machine_name

MAX_OTHER_MODELS = 8
"""Strangers in a public swarm may advertise very many."""


@dataclass(frozen=True, slots=True)
class OtherModel:
    name: str
    machines: Sequence[str]
    is_second: bool
    """Whether a machine keeps it loaded with `dsd up --also`."""
    context_length: int | None = None
    problem: str | None = None
    """Why it takes no requests now, and what to do."""

    def describe(self) -> str:
        if self.problem:
            return f"{self.name} is not ready: {self.problem}"
        context = f", with a context of {self.context_length:,} tokens" if self.context_length else ""
        return f"{self.name} runs on {' and '.join(self.machines)}{context}"


def other_models(records: Sequence[PeerRecord], departed: Sequence[Departure], shown: ModelIdentity | None) -> list[OtherModel]:
    """Return the second models, and the others that take requests, except the model `shown`."""
    serving = [record for record in records if record.state is State.SERVING]
    shown_names = {record.holding.model for record in records if shown and is_same_model(record.holding, shown)}
    found = [second for second in describe_second_models(records, departed) if second.name not in shown_names]
    for model in served_models(serving):
        holders = [record for record in serving if is_same_model(record.holding, model)]
        is_complete = covers([record.holding.span for record in holders], holders[0].holding.num_layers)
        if is_complete and not (shown and is_same_model(model, shown)):
            found.append(_running(model.names[0][:MAX_NAME_CHARACTERS], holders, is_second=False))
    return found[:MAX_OTHER_MODELS]


def describe_second_models(records: Sequence[PeerRecord], departed: Sequence[Departure]) -> list[OtherModel]:
    """Return the models that machines are set to keep loaded, whether or not their second nodes run.

    The first node of such a machine names the model. So it stays known while the second is down, and ends with `--also=`.
    """
    left = {each.record.peer: each for each in departed}
    firsts = [record for record in records if record.peer not in left] + [each.record for each in left.values()]
    found: dict[str, OtherModel] = {}
    for first in firsts:
        if not (name := first.second_model) or name in found:
            continue
        seconds = [record for record in records if record.is_second and record.holding.model == name]
        if serving := [record for record in seconds if record.state is State.SERVING and record.peer not in left]:
            found[name] = _running(name, serving, is_second=True)
        else:
            is_loading = any(record.state is State.JOINING for record in seconds)
            stopped = None if is_loading else _second_stop(first, departed)
            problem = _why_absent(first, left.get(first.peer), stopped)
            found[name] = OtherModel(name, [machine_name(first)], True, problem=problem)
    return sorted(found.values(), key=lambda model: model.name)


def _running(name: str, holders: Sequence[PeerRecord], *, is_second: bool) -> OtherModel:
    context_length = min(holders[0].holding.max_positions, *(record.capacity.context_tokens for record in holders))
    return OtherModel(name, sorted(map(machine_name, holders)), is_second, context_length or None)


def _second_stop(first: PeerRecord, departed: Sequence[Departure]) -> Departure | None:
    """Return the announced departure of a node that held the second model of `first`."""
    seconds = (each for each in departed if each.record.is_second and each.record.holding.model == first.second_model)
    return next((each for each in seconds if each.is_announced), None)


def _why_absent(first: PeerRecord, departure: Departure | None, of_second: Departure | None) -> str:
    """Explain a second model's absence from the departures of its machine's two nodes, of which the second leaves first."""
    machine = machine_name(first)
    if departure:
        return ErrorText(f"{machine} {describe_leaving(departure)}", "wait for it, or run `dsd resume` or `dsd up` there")
    cause = f"its node on {machine} {describe_leaving(of_second)}" if of_second else f"{machine} has not loaded it"
    return ErrorText(cause, "try again, or see `dsd status` there")
