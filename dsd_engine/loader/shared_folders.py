"""Which of a model's folders travel to peers, and how they become a model again there. Everything here blocks its thread.

    the founder has                             its peers get
    a checkpoint, on PyTorch                    the folder: its config and tokenizer, and the tensors of their layers
    an adapter of that, on PyTorch              the adapter's folder too
    either with :Q8_0                           no folder, but their layers of the converted file, as of any GGUF file
    an adapter of a hub model, on any backend   the adapter's folder, and the base's commit
"""

from dataclasses import replace

from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.source import open_files
from dsd_engine.model.interface import Model
from dsd_engine.pytorch.stored_model import StoredModel
from dsd_engine.weights import toy_model
from dsd_engine.weights.gguf.conversion.file import ConvertedFile, convert
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.shards import cut_of
from dsd_engine.weights.hub.names import HubName
from dsd_engine.weights.hub.repository import Repository
from dsd_engine.weights.sharing.folders import base_to_offer, open_shards, shards_to_offer, whole_files_to_offer
from dsd_engine.weights.sharing.hash_list import ADAPTER, CHECKPOINT
from dsd_engine.weights.sharing.offer import Offer, OwnFiles, copies_in_spans, pass_on
from dsd_engine.weights.sharing.peer_files import SharedModel
from dsd_engine.weights.sharing.peer_repository import PeerAdapter, PeerRepository


def shared_folders(model: Model) -> dict[str, Repository]:
    """Return, by their roles, the folders of a model that its peers need and that no hub has."""
    found: dict[str, Repository] = {}
    if isinstance(model, StoredModel) and not toy_model.is_embedded(model.name):
        found = {CHECKPOINT: model.repository} | ({ADAPTER: model.adapter.repository} if model.adapter else {})
    elif (converted := _converted(model)) and converted.adapter and converted.adapter.base.commit:
        found = {ADAPTER: converted.adapter.repository}
    return {role: folder for role, folder in found.items() if not folder.commit}


def received_folders(model: Model) -> list[PeerRepository]:
    """Return those of a model's `shared_folders` that have come from peers, the checkpoint first."""
    return [folder for folder in shared_folders(model).values() if isinstance(folder, PeerRepository)]


def is_converted_here(model: Model) -> bool:
    """Return whether a model is converted from local folders alone."""
    return _converted(model) is not None and not (model.revision or toy_model.is_embedded(model.name) or shared_folders(model))


def folders_to_offer(model: Model) -> list[OwnFiles]:
    """Return the files of a model whose `shared_folders` are this machine's own. Raises InvalidWeights."""
    folders = shared_folders(model)
    groups = [whole_files_to_offer(role, folder) for role, folder in folders.items()]
    if not isinstance(model, StoredModel):
        converted = _converted(model)
        assert converted is not None, "see shared_folders"
        assert converted.adapter is not None
        return [*groups, base_to_offer(_name_of(converted.adapter.base, converted.quantisation))]
    if CHECKPOINT not in folders:
        return [*groups, base_to_offer(_name_of(model.repository))]
    from dsd_engine.pytorch.model import sampled_ranges  # Only safetensors models need this backend.

    shards = open_shards(model.repository, model.stamps)
    return [*groups, shards_to_offer(shards, sampled_ranges(model.repository))]


def pass_on_folders(folders: list[PeerRepository]) -> Offer:
    """Offer what has come from peers. The tokenizer is fetched for that, so that clients need not wait for the founder."""
    shared = folders[0].model
    whole = {file: stored for folder in folders for file, stored in folder.fetch_whole_files().items()}
    opened = {file for file in shared.files if not file.listed.is_whole}
    if folders[0].role != CHECKPOINT:
        return pass_on(shared, opened, {}, whole)
    weights = folders[0].weights
    everything = cut_of(weights, set(weights.places))
    return pass_on(shared, opened, dict(copies_in_spans(weights, lambda layers: everything)), whole)


def open_folders(name: str, shared: SharedModel) -> Model:
    """Open a model from the folders in a hash list. Raises DsdError."""
    adapter = PeerAdapter(shared) if shared.with_role(ADAPTER) else None
    if adapter and (base := adapter.hub_base) and base.quantisation:
        converted = convert(adapter, lambda file: LocalFile.open(adapter.directory / file), base.quantisation)
        return replace(open_files(name, [converted]), is_from_peers=True)
    from dsd_engine.pytorch.model import open_repository  # Only safetensors models need this backend.

    return open_repository(name, adapter or PeerRepository(shared, CHECKPOINT))


def _converted(model: Model) -> ConvertedFile | None:
    file = model.weights.file if isinstance(model, GgufModel) else None
    return file if isinstance(file, ConvertedFile) else None


def _name_of(base: Repository, quantisation: str = "") -> HubName:
    return HubName(str(base), revision=base.commit, quantisation=quantisation)
