"""Finds a model's draft head: the one that the user names, the model's own MTP layer, or one that is published for it."""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from dsd_core.errors import ModelNotFound
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.source import find_files
from dsd_engine.weights import toy_model
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.choice import (
    DRAFT_HEADS,
    choose,
    matching,
    models_among,
    names_quantisation,
    part_names_of,
    quantisation,
)
from dsd_engine.weights.gguf.cuts import Cutter
from dsd_engine.weights.gguf.draft_heads import (
    DFLASH,
    DSPARK,
    EAGLE3,
    MTP,
    MTP_ARCHITECTURES,
    HeadPlan,
    has_mtp_layer,
    plan_head,
)
from dsd_engine.weights.gguf.format import StoredFile
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights, source_hash_of
from dsd_engine.weights.hub.catalogue import entry_in
from dsd_engine.weights.hub.links import link_chain
from dsd_engine.weights.hub.names import HubName, expand_short_name, strip_hub_url

if TYPE_CHECKING:
    from dsd_engine.weights.gguf.hub import HubFiles

HEAD_QUANTISATION = "Q8_0"
"""The quantisation of a head when there is a choice. Heads are small, so a coarser one saves little."""
UNQUANTISED = ("BF16", "F16", "FP16", "F32")


def find_head(name: str | None, model: GgufModel, cutter: Cutter, *, is_patient: bool = False) -> HeadPlan | None:
    """Return the head `name` or, without a name, the model's own if it has one.

    The hub gets the usual retries for an automatic head only if `is_patient`.
    Raises ModelNotFound, InvalidWeights or UnsupportedModel.
    """
    is_in_hash_list = True
    if name is not None:
        head = Weights.of(_named(str(toy_model.HEAD) if name == toy_model.HEAD_NAME else strip_hub_url(name)))
    elif has_mtp_layer(model.weights, cutter.num_layers):
        head = model.weights
    else:
        files, is_in_hash_list = _published(model, is_patient=is_patient)
        if not files:
            return None
        head = Weights.of(files)
    plan = plan_head(head, model.weights, cutter)
    with closing(WorkerProcess.start()) as worker:  # before anything is downloaded for the head
        worker.ask("head support")
    return replace(plan, is_in_hash_list=is_in_hash_list)


def head_kind(model: GgufModel) -> str:
    """Return the kind of head that a local model has in its file or beside it, or "". The head is not checked."""
    if has_mtp_layer(model.weights, model.shape.num_layers):
        return MTP
    files, _ = _published(model, is_patient=False)
    return _kind(files[0].path.name) if files and isinstance(files[0], LocalFile) else ""


def require_reachable(plan: HeadPlan, *, is_patient: bool) -> None:
    """Raise ModelNotFound if a head's file is on the hub, and that does not answer."""
    from dsd_engine.weights.hub.remote_file import HubFile

    if isinstance(file := plan.source.file, HubFile):
        file.require_hub(is_patient=is_patient)


def _named(name: str) -> Sequence[StoredFile]:
    """Open the parts of a head in a local file or directory, or on the hub. Raises ModelNotFound."""
    hub = HubName.parse(name) if "/" in name and not os.path.exists(name.partition(":")[0]) else None
    if hub is None or hub.repository_id.lower().endswith(".gguf"):
        files, _ = find_files(name)
        if not files:
            raise ModelNotFound(f"there is no GGUF draft head {name[:200]!r}", "name a file, or OWNER/NAME on the hub")
        return files

    from dsd_engine.weights.gguf.hub import HubFiles

    listing = HubFiles.find(hub.repository_id, hub.revision or "main")
    # Heads are often published beside their models, which `choose` would prefer.
    heads = [file for file in listing.sizes if _kind(file) in DRAFT_HEADS]
    candidates = heads if matching(heads, hub.quantisation) else list(listing.sizes)
    wanted = hub.quantisation or (HEAD_QUANTISATION if matching(candidates, HEAD_QUANTISATION) else "")
    return [listing.open(part) for part in choose(candidates, wanted, hub.repository_id)]


def head_file_for(
    model: str, files: Iterable[str], kinds: Sequence[str], is_stored: Callable[[str], bool] = lambda _: True
) -> str | None:
    """Choose a head for the file `model` among the files of a directory or repository. Its name starts with one of `kinds`.

    It must bear the model's name, unless no other model is there. The first kind is preferred, and then the model's own
    quantisation or else Q8_0. Of the rest, an unquantised head is not downloaded if there is a smaller one.
    """
    everything = models_among(files)
    heads = [name for name in everything if _kind(name) in kinds and name != model]
    named = [name for name in heads if _title(name) == f"{_kind(name)}-{_title(model)}"]
    titles = {_title(name) for name in everything}
    is_alone = sum(title.partition("-")[0] not in DRAFT_HEADS for title in titles) == 1
    preference = {HEAD_QUANTISATION: 1, quantisation(model).upper(): 2}

    def rank(name: str) -> tuple[int, int, bool]:
        precision = quantisation(name).upper()
        return -kinds.index(_kind(name)), preference.get(precision, 0), precision not in UNQUANTISED or is_stored(name)

    return max(named or (heads if is_alone else []), key=rank, default=None)


def _kind(name: str) -> str:
    """Return a file's name up to its first hyphen, in lower case."""
    return PurePosixPath(name).name.lower().partition("-")[0]


def _title(name: str) -> str:
    """Return a file's name in lower case, up to its quantisation."""
    stem = PurePosixPath(name).stem
    return (stem.rpartition(quantisation(name))[0] or stem).rstrip("-._").lower()


def _published(model: GgufModel, *, is_patient: bool) -> tuple[Sequence[StoredFile], bool]:
    """Open the head that is published for a model, if there is one. Also return `HeadPlan.is_in_hash_list`.

    MTP comes first, since it needs no taps. Releases before 0.8.0 found neither EAGLE-3 files nor the catalogue's heads, so
    those come last and stay out of the hash list: a stored model keeps its head and its root.
    """
    kinds = (MTP, DSPARK, DFLASH) if model.architecture in MTP_ARCHITECTURES else (DSPARK, DFLASH)
    if files := _beside(model, kinds, is_patient=is_patient):
        return files, True
    return _beside(model, (EAGLE3,), is_patient=is_patient) or _in_catalogue(model, is_patient=is_patient), False


def _beside(model: GgufModel, kinds: Sequence[str], *, is_patient: bool) -> Sequence[StoredFile]:
    """Open a head in the model's hub repository or its directory, if there is one."""
    if hub := _hub_name(model):
        from dsd_engine.weights.gguf.hub import HubFiles

        listing = HubFiles.find(hub.repository_id, model.revision)
        own = next(iter(matching(listing.sizes, hub.quantisation)), "")
        chosen = head_file_for(own, listing.sizes, kinds, partial(_is_stored, listing, model))
        return _open(listing, chosen, is_patient=is_patient)
    file = model.weights.file
    found = (_in_directory(path, kinds) for path in (link_chain(file.path) if isinstance(file, LocalFile) else ()))
    return next(filter(None, found), [])


def _in_catalogue(model: GgufModel, *, is_patient: bool) -> Sequence[StoredFile]:
    """Open the head in the repository that the catalogue names for a hub model, if it names one. Raises ModelNotFound."""
    hub = _hub_name(model)
    entry = hub and entry_in(hub.repository_id)
    if not (hub and entry and entry.head_repository):
        return []

    from dsd_engine.weights.gguf.hub import HubFiles

    listing = HubFiles.find_optional(entry.head_repository, is_patient=is_patient)
    copy = next(iter(matching(listing.sizes, hub.quantisation) or matching(listing.sizes, "")), "")
    like_copy = f"{_title(copy)}-{HEAD_QUANTISATION}.gguf"
    chosen = head_file_for(like_copy, listing.sizes, (entry.head,), partial(_is_stored, listing, model))
    # A repository may have an MTP layer only inside its copies of the model, of which no other tensor is downloaded.
    return _open(listing, chosen or (copy if entry.head == MTP else None), is_patient=is_patient)


def _hub_name(model: GgufModel) -> HubName | None:
    return HubName.parse(expand_short_name(model.name)) if model.revision else None


def _open(listing: "HubFiles", name: str | None, *, is_patient: bool) -> Sequence[StoredFile]:
    """Open the parts of an automatic head. If the hub is needed for its header and is away, fail before a download would."""
    from dsd_engine.weights.hub.remote_file import HubFile

    files = [listing.open(part) for part in part_names_of(name)] if name else []
    if any(isinstance(file, HubFile) and not file.has_beginning for file in files):
        listing.require_hub(is_patient=is_patient)
    return files


def _is_stored(listing: "HubFiles", model: GgufModel, name: str) -> bool:
    """Return whether this machine has a head's file, or a span file that was cut from it alone or together with the model."""
    files = {listing.open(part) for part in part_names_of(name) if part in listing.sizes}
    with_model = files | {place.file for place in model.weights.places.values()}
    spans = (span_files.root().glob(f"*-{source_hash_of(each)[:32]}/*.gguf") for each in (files, with_model))
    return all(file.is_here for file in files) or any(chain(*spans))


def _in_directory(model: Path, kinds: Sequence[str]) -> Sequence[StoredFile]:
    folder = model.parent
    for directory in (folder, folder.parent) if names_quantisation(folder.name) else (folder,):
        folders = [directory, *(each for each in directory.glob("*") if each.name.lower() in kinds)]
        paths = [path for each in folders for path in each.glob("*.gguf")]
        names = [path.relative_to(directory).as_posix() for path in paths]
        if chosen := head_file_for(model.name, [model.name, *names], kinds):
            return [LocalFile.open(directory / part) for part in part_names_of(chosen)]
    return []
