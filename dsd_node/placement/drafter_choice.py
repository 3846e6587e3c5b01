"""The draft model of a node with `--role drafter`. Clients use only one that has exactly the tokens of their model."""

import logging
from collections.abc import Sequence

from dsd_core.errors import DsdError, ModelNotFound, ModelUnavailable, VocabularyMismatch
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import PeerRecord
from dsd_core.planning.needs import wanted_model
from dsd_engine.loader.find import find_model, find_wanted
from dsd_engine.loader.siblings import find_siblings
from dsd_engine.model.interface import Model
from dsd_engine.model.tokenizer import vocabulary_hash
from dsd_engine.weights import toy_model
from dsd_engine.weights.hub.names import HubName
from dsd_node.placement.serving_plan import PeerSource

log = logging.getLogger(__name__)

NAME_ONE = "name a small model with the same tokenizer with --model"


def find_target(records: Sequence[PeerRecord], peers: PeerSource | None, *, is_required: bool) -> Model | None:
    """Open the model that the swarm serves, without its weights. It blocks.

    Returns None if there is none, or if it cannot be opened and is not required. Otherwise raises DsdError.
    """
    if (wanted := wanted_model(records)) is None:
        return None
    try:
        return peers.find(None, records) if peers else find_wanted(wanted)
    except DsdError as error:
        if not is_required:
            log.warning("cannot check that this drafter suits the swarm's model: %s", error.cause)
            return None
        if isinstance(error, ModelUnavailable):  # --wait tries again.
            raise
        raise ModelNotFound(f"cannot choose a drafter: {error.cause}", NAME_ONE) from None


def choose_drafter(target: Model | None, records: Sequence[PeerRecord]) -> str:
    """Return the swarm's recommended drafter or else the sibling of `target`, if it has the same tokens. It blocks.

    A node without a swarm drafts for the toy model. Raises DsdError.
    """
    name, colon, quantisation = (target.name if target else toy_model.TARGET_NAME).partition(":")
    if target is None or name == toy_model.TARGET_NAME:
        return toy_model.DRAFTER_NAME + colon + quantisation
    tokenizer = target.tokenizer()
    recommended = HubName.parse(recommended_drafter(records, target.shape))  # It comes from peers, and must be no path.
    candidates = [str(recommended)] if recommended and "/" in recommended.repository_id else []
    failure: DsdError = ModelNotFound(
        f"DSD knows no draft model for {target.name} that has its tokens", NAME_ONE, "leave out --role drafter to serve layers"
    )
    for candidate in [*candidates, *find_siblings(target, tokenizer.get_vocab())]:
        try:
            require_same_tokens(find_model(candidate), target)
        except DsdError as error:
            failure = error
        else:
            return candidate
    raise failure


def require_same_tokens(drafter: Model, target: Model) -> None:
    """Raise VocabularyMismatch unless the clients of `target` can use a node with `drafter`. It blocks."""
    if vocabulary_hash(drafter.tokenizer()) != vocabulary_hash(target.tokenizer()):
        cause = f"no client could use {drafter.name}, since it has other tokens than the swarm's model {target.name}"
        raise VocabularyMismatch(cause, NAME_ONE)
