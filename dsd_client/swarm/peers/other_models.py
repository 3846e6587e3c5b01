"""Explains in `status` why nodes that hold another model or quantisation are of no use for the client's."""

from collections.abc import Iterable

from dsd_client.swarm.peers.contact import Contact
from dsd_core.errors import Code, Refused
from dsd_core.membership.record import PeerRecord, State, is_same_model
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS, covers, has_same_dimensions
from dsd_engine.model.shape import ModelShape

MAX_LISTED = 16
"""The most such nodes that are listed. A public swarm may have very many."""


def refusals_of_other_models(records: Iterable[PeerRecord], model: ModelShape) -> dict[Contact, Refused]:
    """Return an error for each node that was probably meant to serve `model`, but holds another.

    These are the nodes with a variant of the model and, while it lacks layers, those with any other.
    """
    active = [record for record in records if record.state is not State.DRAINING and not record.is_second]
    is_covered = covers([record.holding.span for record in active if is_same_model(record.holding, model)], model.num_layers)
    others = [record for record in active if not is_same_model(record.holding, model)]
    variants = [record for record in others if has_same_dimensions(record.holding, model)]
    strangers = [] if is_covered else [record for record in others if not has_same_dimensions(record.holding, model)]
    return {Contact.of(record): _refusal(record, model) for record in [*variants, *strangers][:MAX_LISTED]}


def _refusal(record: PeerRecord, model: ModelShape) -> Refused:
    holding = record.holding
    what = "another quantisation or fine-tune" if has_same_dimensions(holding, model) else "another model"
    if holding.settings != str(model.settings):
        what += ", or one with another --yarn or --chat-template"
    return Refused(
        f"the peer at {record.addresses[0]} holds layers {holding.span.start}:{holding.span.stop} of "
        f"{holding.model[:MAX_NAME_CHARACTERS] + holding.settings!r}, {what}",
        "to add it to this pipeline, restart it with the same --model",
        code=Code.OTHER_MODEL,
    )
