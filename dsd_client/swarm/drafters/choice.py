"""Turn a client's `drafter` argument into a source of drafters."""

from functools import partial
from pathlib import Path

from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.drafters.auto import CACHED, drafter_candidates, load_auto_drafter, load_fetched_drafter
from dsd_client.swarm.drafters.draft_cache import DraftCacheSource
from dsd_client.swarm.drafters.remote import SwarmSource
from dsd_client.swarm.drafters.sizing import DrafterSizing
from dsd_client.swarm.drafters.stored import launchers_drafter
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.plugins.checks import plugin_name
from dsd_core.local_state.fetched_drafter import FETCHED, FetchedDrafter
from dsd_core.speculation.drafting.contexts import Drafter
from dsd_engine.drafters.local import DrafterSource, DraftModelSource, NgramSource, load_drafter
from dsd_engine.loader.siblings import drafter_family
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.interface import Model
from dsd_engine.model.tokenizer import vocabulary_hash
from dsd_engine.weights import toy_model


def choose_drafter(
    drafter: str | DrafterSource | Drafter | None,
    model: Model,
    target: TargetModel,
    swarm: Swarm,
    thread: ComputeThread,
    *,
    lasting: bool,
    keep: bool = True,
    sized: str = "",
) -> DrafterSource | Drafter | None:
    """Load the drafter that the SDK documents for this value. A `lasting` draft cache outlives a conversation.

    `keep` lets draft models cache prefixes. `sized` is the larger model of `sizing_for` to try first, if any.
    """
    if drafter is not None and not isinstance(drafter, str):
        return drafter
    name, colon, quantisation = target.name.partition(":")
    with_draft_cache = partial(DraftCacheSource.load, target, lasting=lasting, keep=keep)
    if drafter and drafter.startswith(FETCHED):
        fetched = FetchedDrafter.decode(drafter)
        if fetched and fetched.target == target.shape.manifest_hash:
            found = load_fetched_drafter(fetched, target, swarm.weights, thread)
            return with_draft_cache(beside=found)
        drafter = None if name == toy_model.TARGET_NAME else "recall"
    if not drafter or drafter in ("auto", CACHED):
        if name != toy_model.TARGET_NAME:
            if fetched := launchers_drafter(target.shape.manifest_hash):
                return with_draft_cache(beside=load_fetched_drafter(fetched, target, swarm.weights, thread))
            names = drafter_candidates(model, target.tokenizer, sized or swarm.roster.recommended_drafter(target.shape))
            found = load_auto_drafter(names, target, thread, download=drafter == "auto", hints=drafter != CACHED)
            return with_draft_cache(beside=found)
        drafter = toy_model.DRAFTER_NAME + colon + quantisation
    if drafter == "none":
        return None
    kind, _, file = drafter.partition(":")
    if kind == "recall":
        return with_draft_cache(Path(file).expanduser() if file else None)
    drafts: DrafterSource
    if drafter == "swarm":
        peers = partial(swarm.roster.drafters, vocabulary_hash(target.tokenizer))
        drafts = SwarmSource(peers, NgramSource(thread), target.shape.vocab_size, keep=keep, exclusion_of=swarm.ban_error)
    else:
        drafts = load_drafter(drafter, target.tokenizer, target.shape.vocab_size, thread)
    if kind in ("ngram", toy_model.DRAFTER_NAME):
        return drafts
    return with_draft_cache(beside=drafts)


def sizing_for(
    drafter: str | DrafterSource | Drafter | None, model: Model, target: TargetModel, swarm: Swarm, thread: ComputeThread
) -> DrafterSizing | None:
    """Return what chooses the size of the draft model, unless the user, the swarm or this machine's node chooses. It blocks."""
    is_automatic = not drafter or drafter in ("auto", CACHED)
    if not is_automatic or swarm.roster.recommended_drafter(target.shape) or launchers_drafter(target.shape.manifest_hash):
        return None
    family = drafter_family(model, target.tokenizer.get_vocab())
    return DrafterSizing(family, target, swarm, thread, may_download=drafter == "auto") if len(family) > 1 else None


def draft_model_in(source: DrafterSource | Drafter | None) -> DraftModelSource | None:
    """Return the model that a source has loaded on this machine, if any."""
    loaded = source.beside if isinstance(source, DraftCacheSource) else source
    return loaded if isinstance(loaded, DraftModelSource) else None


def name_of(source: DrafterSource | Drafter | None) -> str:
    """Return the name of a source's draft model, or else the value of `--drafter` that selects such a source."""
    if model := draft_model_in(source):
        return model.name
    if isinstance(source, Drafter):
        return plugin_name(source)
    inner = source.beside or source if isinstance(source, DraftCacheSource) else source
    return {DraftCacheSource: "recall", NgramSource: "ngram", SwarmSource: "swarm", type(None): "none"}.get(
        type(inner), "custom"
    )
