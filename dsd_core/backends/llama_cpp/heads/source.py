"""Finds a model's draft head: the one that the user names, the model's own MTP layer, or an `mtp-` file beside it."""

import os
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import PurePosixPath

from dsd_core import embedded
from dsd_core.backends.llama_cpp.model import GgufModel
from dsd_core.backends.llama_cpp.process import WorkerProcess
from dsd_core.backends.llama_cpp.source import find_files
from dsd_core.errors import ModelNotFound
from dsd_core.gguf.choice import DRAFT_HEADS, choose, matching, models_among, names_quantisation, part_names_of, quantisation
from dsd_core.gguf.cuts import Cutter
from dsd_core.gguf.draft_heads import MTP_ARCHITECTURES, HeadPlan, has_mtp_layer, plan_head
from dsd_core.gguf.format import StoredFile
from dsd_core.gguf.local_file import LocalFile
from dsd_core.gguf.weights import Weights
from dsd_core.hub.names import HubName, expand_short_name, strip_hub_url

MTP_PREFIX, EAGLE3_PREFIX = "mtp-", "eagle3-"
HEAD_QUANTISATION = "Q8_0"
"""The quantisation of a head when there is a choice. Heads are small, so a coarser one saves little."""


def find_head(name: str | None, model: GgufModel, cutter: Cutter) -> HeadPlan | None:
    """Return the head `name` or, without a name, the model's own if it has one.

    Raises ModelNotFound, InvalidWeights or UnsupportedModel.
    """
    if name is not None:
        head = Weights.of(_named(str(embedded.HEAD) if name == embedded.HEAD_NAME else strip_hub_url(name)))
    elif has_mtp_layer(model.weights, cutter.num_layers):
        head = model.weights
    elif cutter.model.architecture in MTP_ARCHITECTURES and (files := _beside(model)):
        head = Weights.of(files)
    else:
        return None
    plan = plan_head(head, model.weights, cutter)
    with closing(WorkerProcess.start()) as worker:  # before anything is downloaded for the head
        worker.ask("head support")
    return plan


def _named(name: str) -> Sequence[StoredFile]:
    """Open the parts of a head in a local file or directory, or on the hub. Raises ModelNotFound."""
    hub = HubName.parse(name) if "/" in name and not os.path.exists(name.partition(":")[0]) else None
    if hub is None or hub.repository_id.lower().endswith(".gguf"):
        files, _ = find_files(name)
        if not files:
            raise ModelNotFound(f"there is no GGUF draft head {name[:200]!r}; name a file, or OWNER/NAME on the hub")
        return files

    from dsd_core.gguf.hub import HubFiles

    listing = HubFiles.find(hub.repository_id, hub.revision or "main")
    # Heads are often published beside their models, which `choose` would prefer.
    heads = [file for file in listing.sizes if PurePosixPath(file).name.lower().startswith((MTP_PREFIX, EAGLE3_PREFIX))]
    candidates = heads if matching(heads, hub.quantisation) else list(listing.sizes)
    wanted = hub.quantisation or (HEAD_QUANTISATION if matching(candidates, HEAD_QUANTISATION) else "")
    return [listing.open(part) for part in choose(candidates, wanted, hub.repository_id)]


def mtp_file_for(model: str, files: Iterable[str]) -> str | None:
    """Choose the `mtp-` file for the file `model` among the files of a directory or repository.

    It must bear the model's name, unless no other model is there. The model's own quantisation is preferred, then Q8_0.
    """
    everything = models_among(files)
    heads = [name for name in everything if PurePosixPath(name).name.lower().startswith(MTP_PREFIX) and name != model]
    named = [name for name in heads if _title(name) == MTP_PREFIX + _title(model)]
    titles = {_title(name) for name in everything}
    is_alone = sum(title.partition("-")[0] not in DRAFT_HEADS for title in titles) == 1
    preference = {HEAD_QUANTISATION: 1, quantisation(model).upper(): 2}
    return max(named or heads * is_alone, key=lambda name: preference.get(quantisation(name).upper(), 0), default=None)


def _title(name: str) -> str:
    """Return a file's name in lower case, up to its quantisation."""
    stem = PurePosixPath(name).stem
    return (stem.rpartition(quantisation(name))[0] or stem).rstrip("-._").lower()


def _beside(model: GgufModel) -> Sequence[StoredFile]:
    """Open the model's `mtp-` file in its hub repository or its directory, if there is one."""
    file = model.weights.file
    if model.revision and (hub := HubName.parse(expand_short_name(model.name))):
        from dsd_core.gguf.hub import HubFiles

        listing = HubFiles.find(hub.repository_id, model.revision)
        chosen = mtp_file_for(next(iter(matching(listing.sizes, hub.quantisation)), ""), listing.sizes)
        return [listing.open(part) for part in part_names_of(chosen)] if chosen else []
    if not isinstance(file, LocalFile):
        return []
    folder = file.path.absolute().parent
    for directory in (folder, folder.parent) if names_quantisation(folder.name) else (folder,):
        paths = (*directory.glob("*.gguf"), *directory.glob("[Mm][Tt][Pp]/*.gguf"))
        names = [path.relative_to(directory).as_posix() for path in paths]
        if chosen := mtp_file_for(file.path.name, [file.path.name, *names]):
            return [LocalFile.open(directory / part) for part in part_names_of(chosen)]
    return []
