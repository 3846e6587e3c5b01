"""Resolve any model name to a `Model`. This is the only place that chooses between llama.cpp and PyTorch."""

import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

from dsd_core.errors import DsdError, ErrorText, InvalidWeights, ModelNotFound, ModelUnavailable, UnsupportedModel
from dsd_core.membership.record import is_same_model
from dsd_core.model_settings import ModelSettings, split_name, toggle_settings
from dsd_core.planning.needs import SwarmModel
from dsd_engine.llama_cpp.source import GgufModel, find
from dsd_engine.loader.embedded_gguf import find_embedded_gguf, installed_variant
from dsd_engine.model.interface import Model
from dsd_engine.model.torch_support import TorchMissing, has_torch
from dsd_engine.model_advice import advise_for_conversion, advise_for_pytorch
from dsd_engine.weights import toy_model
from dsd_engine.weights.gguf.choice import NoSuchConversion
from dsd_engine.weights.hub.local_models import LM_STUDIO, OLLAMA
from dsd_engine.weights.hub.names import HubName, absolute_name, expand_short_name, is_commit, is_hub_name, strip_hub_url

if TYPE_CHECKING:
    from dsd_engine.pytorch.model import ModelSource

log = logging.getLogger(__name__)

MAX_TRIED_NAMES = 3
"""Maximum number of peer-announced names or commits to try for a model. Each may cost a hub request."""


def find_model(name: str, commit: str = "") -> Model:
    """Find a model by directory, file, hub id, ID@REVISION or short name, which its settings may follow.

    `commit` replaces the revision of a hub model. Raises ModelNotFound, UnsupportedModel (TorchMissing among them), or
    InvalidWeights where its files are malformed.
    """
    name, settings = split_name(name)
    return with_settings(_find_files(name, commit), settings)


def with_settings(model: Model, asked: ModelSettings, known: Iterable[SwarmModel] = ()) -> Model:
    """Give a model the `asked` settings. Those not stated come from the first of the `known` models that has its files."""
    same = (ModelSettings.parse(each.settings) for each in known if is_same_model(without_settings(each), model.shape))
    settings = asked.over(next(same, asked)).in_force()
    return model.with_settings(settings) if str(settings) else model


def without_settings(model: SwarmModel) -> SwarmModel:
    """Describe a model of the swarm as its files alone are."""
    return replace(model, manifest_hash=toggle_settings(model.manifest_hash, model.settings), settings="")


def by_precedence(ordered: SwarmModel | None, served: Sequence[SwarmModel]) -> list[SwarmModel]:
    """Order models as the sources of a named model's settings. Only the founder overrules peers that serve it without any."""
    return [*filter(None, [ordered]), *sorted(served, key=lambda model: bool(model.settings))]


def found_name(name: str) -> str:
    """Return the `name` of the model that `find_model` returns for a name without settings. The hub is not asked."""
    return installed_variant(strip_hub_url(name))


def _find_files(name: str, commit: str) -> Model:
    name = found_name(name)
    hub = pinnable(name) if commit else None
    exact = str(replace(hub, revision=commit)) if hub else name
    try:
        if (found := find_embedded_gguf(name) or find(exact)) is not None:
            return replace(found, name=name)
    except (UnsupportedModel, NoSuchConversion) as refusal:
        if checkpoint := _without_quantisation(exact):
            advise_for_conversion(refusal, checkpoint, _open_on_pytorch)
        raise
    try:
        return replace(_open_on_pytorch(exact), name=name) if hub else _open_on_pytorch(name)
    except UnsupportedModel as refusal:
        from dsd_engine.llama_cpp.projector.source import find_vision_checkpoint

        if (found := find_vision_checkpoint(exact)) is None:  # SmolVLM runs only on llama.cpp, so it needs no :Q8_0.
            advise_for_pytorch(refusal, exact)
            raise
        return replace(found, name=name)


def _open_on_pytorch(name: str) -> "ModelSource":
    from dsd_engine.pytorch.model import resolve  # Only safetensors models need this backend.

    return resolve(name)


def _without_quantisation(name: str) -> str:
    """Return the directory or hub repository of PLACE:QUANTISATION, or "" for any other name."""
    if os.path.isdir(os.path.expanduser(place := name.rpartition(":")[0])):
        return place
    hub = _hub_name(name)
    return str(replace(hub, quantisation="")) if hub and hub.quantisation and "/" in hub.repository_id else ""


def left_out(model: Model) -> list[str]:
    """Return a phrase for each part of a model, such as a layer of Ollama's, that changes its answers and is not applied."""
    return list(model.left_out) if isinstance(model, GgufModel) else []


def pinnable(name: str) -> HubName | None:
    """Parse the name of a hub model whose revision can move. Returns None for a local model or an explicit commit."""
    hub = _hub_name(name)
    is_local = toy_model.is_embedded(name) or (hub is not None and os.path.exists(hub.repository_id))
    return None if hub is None or is_local or is_commit(hub.revision) else hub


def find_pinned(name: str, served: Sequence[SwarmModel], last_commit: str = "") -> Model:
    """Find a model that the user named: at the commit that the swarm serves, else at `last_commit`, else at the newest."""
    hub = pinnable(name)
    if hub is None:
        _check_embedded_backend(name, served)
        return find_model(name)
    from dsd_engine.weights.hub.listing import is_in_history

    served = [without_settings(model) for model in served]
    own = _find_at(name, last_commit) if last_commit else None
    unconfirmed = ""
    for wanted, commit in islice(_announced_commits(hub, served), MAX_TRIED_NAMES):
        if own is not None and is_same_model(own.shape, wanted):
            return own
        if not is_in_history(hub.repository_id, hub.revision or "main", commit):
            unconfirmed = unconfirmed or commit
        elif (found := _find_at(name, commit, has_fallback=own is not None)) and is_same_model(found.shape, wanted):
            return found
    found = own or find_model(name)
    if unconfirmed and not any(is_same_model(found.shape, wanted) for wanted in served):
        exact = replace(hub, revision=unconfirmed)
        log.warning("peers serve a commit that the hub does not confirm for %s; if you trust it, name %s", name, exact)
    return found


def _check_embedded_backend(name: str, served: Sequence[SwarmModel]) -> None:
    """Report a swarm that serves the embedded model on the other backend, since one name then means two models.

    Raises TorchMissing if this machine cannot follow the swarm.
    """
    names = {each for model in served for each in model.names}
    if toy_model.name_of(name) != toy_model.TARGET_NAME or installed_variant(name) in names:
        return
    if not has_torch() and toy_model.TARGET_NAME in names:
        raise TorchMissing.for_swarm(toy_model.TARGET_NAME)
    if variant := next((each for each in sorted(names) if each.startswith(f"{toy_model.TARGET_NAME}:")), None):
        log.warning("peers serve %r, which is another model than %s; to join them, leave --model out", variant[:100], name)


def _announced_commits(hub: HubName, served: Sequence[SwarmModel]) -> Iterator[tuple[SwarmModel, str]]:
    """Yield the commits of the same repository that peers serve. An explicit branch or tag matches only itself."""
    for wanted in served:
        for name, commit in wanted.revisions.items():
            theirs = _hub_name(name)
            if theirs is None or theirs.repository_id.lower() != hub.repository_id.lower():
                continue
            if hub.revision in ("", theirs.revision or "main"):
                yield wanted, commit


def _find_at(name: str, commit: str, *, has_fallback: bool = False) -> Model | None:
    """Find a model at `commit`, or return None if that commit is gone or unusable.

    Unless `has_fallback`, a hub outage raises instead, so that it does not change the pinned revision.
    """
    try:
        return find_model(name, commit)
    except (ModelNotFound, UnsupportedModel, InvalidWeights) as error:
        if isinstance(error, TorchMissing) or (isinstance(error, ModelUnavailable) and not has_fallback):
            raise
        log.warning("%s cannot be used at commit %s: %s", name, commit, error)
        return None


def _hub_name(name: str) -> HubName | None:
    return HubName.parse(expand_short_name(strip_hub_url(name)))


def find_wanted(wanted: SwarmModel | None, *, or_embedded: bool = True, reads_paths: bool = True) -> Model:
    """Find the model that a swarm serves, or the embedded model if `wanted` is None.

    Candidates are matched by hash, since peers may use different names for one model and their names are untrusted. With
    `or_embedded`, the embedded model is the last candidate. Without `reads_paths`, no name leads to this machine's own files.
    Raises ModelNotFound if no copy matches, or TorchMissing.
    """
    if wanted is None:
        return find_model(toy_model.TARGET_NAME)
    unavailable: ModelUnavailable | None = None
    refusal: DsdError | None = None
    needs_torch = toy_model.TARGET_NAME in wanted.names and not has_torch()
    names = [*filter(_may_be_tried, wanted.names[:MAX_TRIED_NAMES]), *([toy_model.TARGET_NAME] if or_embedded else [])]
    names = [name for name in names if reads_paths or not may_name_local_files(name)]
    # The announced commit may have been squashed away, while the newest one still has the same weights.
    pinned = [(name, wanted.revisions[name]) for name in names if name in wanted.revisions]
    for name, commit in [*pinned, *((name, "") for name in names)]:
        try:
            source = find_model(name, commit)
        except ModelUnavailable as error:
            unavailable = error
            continue
        except (ModelNotFound, UnsupportedModel, InvalidWeights) as error:
            needs_torch |= isinstance(error, TorchMissing)
            refusal = refusal or error
            continue
        if is_same_model(source.shape, without_settings(wanted)):
            return with_settings(source, ModelSettings(), [wanted])
    if needs_torch:
        raise TorchMissing.for_swarm(wanted.names[0])
    if unavailable is not None:
        raise unavailable
    if refusal is not None and not reads_paths:  # It is the hub's, such as for a licence that was not accepted.
        raise ModelNotFound(ErrorText.of(refusal).after("the swarm's model is not available here"))
    raise not_available_here(wanted.names[0])


def not_available_here(name: str) -> ModelNotFound:
    return ModelNotFound(f"the swarm serves {name[:100]!r}, which is not available here", "name your copy with --model")


def may_name_local_files(name: str) -> bool:
    """Return whether resolving a name could open this machine's own files, and not the hub's or the embedded model."""
    name = strip_hub_url(name)
    hub = HubName.parse(name)
    if hub is None or name.startswith((LM_STUDIO, OLLAMA)):
        return True
    return os.path.exists(hub.repository_id) or absolute_name(name) is not None


def _may_be_tried(name: str) -> bool:
    """Return whether a peer-supplied name may be resolved: a hub name, or an absolute path as on identically set up machines.

    Windows would log in to the host of a path that starts with two slashes.
    """
    is_network_path = name.replace("\\", "/").startswith("//")
    is_valid = is_hub_name(name) or name.startswith((LM_STUDIO, OLLAMA)) or Path(name).is_absolute()
    return ".." not in name and not is_network_path and is_valid
