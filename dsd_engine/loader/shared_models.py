"""Opens a model that peers share, and prepares a node's own for sharing. Everything here blocks its thread."""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import PureWindowsPath

from dsd_core.errors import DsdError, InvalidWeights, ModelNotFound, ModelUnavailable, NoPeers, UnsupportedModel
from dsd_core.membership.record import ModelIdentity, is_same_model
from dsd_core.model_settings import MAX_TEMPLATE_BYTES, ModelSettings, read_template, store_template
from dsd_core.planning.needs import SwarmModel
from dsd_engine.llama_cpp.head_source import find_head
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.loader.capabilities import with_draft_head
from dsd_engine.loader.find import find_wanted, with_settings, without_settings
from dsd_engine.loader.model_files import weights_on_disk
from dsd_engine.loader.shared_folders import (
    folders_to_offer,
    is_converted_here,
    open_folders,
    pass_on_folders,
    received_folders,
    shared_folders,
)
from dsd_engine.model.interface import Model, Runtime
from dsd_engine.model.torch_support import TorchMissing
from dsd_engine.weights import toy_model
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.cuts import Cutter
from dsd_engine.weights.gguf.draft_heads import HeadPlan, plan_head
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.span_folders import note_sources
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.hash_list import CHECKPOINT, HEAD, MODEL, PROJECTOR
from dsd_engine.weights.sharing.offer import Offer, OwnFiles, copies_in_spans, hash_and_offer, pass_on
from dsd_engine.weights.sharing.overrides import OVERRIDES, overrides_to_offer, shared_overrides
from dsd_engine.weights.sharing.own_copy import differing_tensors
from dsd_engine.weights.sharing.peer_files import LanFirstFile, PeerFile, SharedModel
from dsd_engine.weights.sharing.peer_weights import PeerWeights

log = logging.getLogger(__name__)

HUB_WAIT_SECONDS = 60.0
"""How long a download waits for the founder's hashing before it goes to the hub instead."""


@dataclass(frozen=True, slots=True)
class PeerModels:
    """Finds the swarm's models: a copy on this machine or on the hub comes first, and then the peers."""

    peers: PeerWeights
    wait_seconds: float
    """How long to wait for a founder that is still hashing the only copy."""
    needs_tensors: bool
    """False for a client, which reads only the header."""

    def find_served(self, wanted: SwarmModel, root: str = "", *, reads_paths: bool = True) -> Model:
        """Open a model of the swarm, like `find_wanted`. `root`, if given, is from the founder. Raises DsdError."""
        return self.fetch_template(self._open_served(wanted, root, reads_paths=reads_paths))

    def fetch_template(self, model: Model) -> Model:
        """Return a model once the chat template of its settings, if any, is on this machine. Raises DsdError."""
        if digest := model.shape.settings.template:
            try:
                read_template(digest)
            except ModelNotFound as error:
                if (content := self.peers.template(digest)) is None:
                    raise NoPeers(error.cause, error.remedy) from None
                if len(content) > MAX_TEMPLATE_BYTES:
                    cause = f"the swarm's chat template has more than {MAX_TEMPLATE_BYTES} bytes"
                    raise UnsupportedModel(cause, "end the model's name with +template=off") from None
                store_template(content)
        return model

    def _open_served(self, wanted: SwarmModel, root: str, *, reads_paths: bool) -> Model:
        try:
            return find_wanted(wanted, or_embedded=False, reads_paths=reads_paths)
        except ModelNotFound as error:
            try:
                return with_settings(self.instead_of(error, wanted, wanted.names[0], root), ModelSettings(), [wanted])
            except ModelNotFound:
                # The embedded model is only a guess, so its errors say nothing of the swarm's. Opening it imports PyTorch.
                with suppress(ModelNotFound, TorchMissing):
                    return find_wanted(replace(wanted, names=(toy_model.TARGET_NAME,)), or_embedded=False)
                raise

    def instead_of(self, error: ModelNotFound, wanted: SwarmModel, name: str, root: str = "") -> Model:
        """Open a model from peers, without settings, after its lookup failed with `error`. Raises that if it is not shared."""
        if not root:
            info = self.peers.vouched_for(wanted, self.wait_seconds)
            if info.is_hashing and not info.root:
                raise NoPeers(f"the founder is still hashing {name[:100]!r}", "try again in a few minutes")
            if not (info.root or self.needs_tensors):
                info = self.peers.of_second_node(wanted)
                if info.is_hashing and not info.root:
                    raise NoPeers(f"its machine is still hashing {name[:100]!r}", "try again in a minute")
            root = info.root
        if not root:
            raise error
        model = self.open(name, root)
        if not is_same_model(model.shape, without_settings(wanted)):
            raise InvalidWeights(f"the founder's hash list is not that of {name[:100]!r}", "name your copy with --model")
        if self.needs_tensors and isinstance(error, ModelUnavailable) and not is_complete(model):
            raise error  # Only the hub has the other layers, and it may come back.
        return model

    def open(self, name: str, root: str, *, is_only_compared: bool = False) -> Model:
        """Open the model with a trusted root. If its list and header are cached, no peer is asked."""
        if not is_only_compared:
            log.info("%s comes from peers, and is verified against the root %s", name[:200], root)
        shared = SharedModel(self.peers.fetcher, name, root)
        if not shared.with_role(MODEL):
            return open_folders(name, shared)
        model = GgufModel.of(name, Weights.of(shared.with_role(MODEL)))
        return replace(model, is_from_peers=True, overrides=shared_overrides(shared))

    def lan_first(self, model: Model) -> Model:
        """Make a hub model take its tensors from peers on the LAN, where they have them. Others are returned as they are."""
        if not isinstance(model, GgufModel) or model.weights.are_local or root_of(model) or shared_folders(model):
            return model
        shared = partial(self._on_lan, model.name, model.shape)
        files = {file: LanFirstFile(file, nbytes, shared) for file, nbytes in model.weights.files.items() if not file.is_here}
        return replace(model, weights=model.weights.with_files(files))

    def _on_lan(self, name: str, model: ModelIdentity, waits: bool) -> SharedModel | None:
        try:
            root = self.peers.vouched_for(model, HUB_WAIT_SECONDS if waits else 0.0).root
            return SharedModel(self.peers.fetcher, name, root, lan_only=True) if root else None
        except (NoPeers, InvalidWeights) as error:
            log.info("downloading from the hub, since %s", error.cause)
            return None


def served_as(name: str, served: Sequence[SwarmModel]) -> SwarmModel | None:
    """Return the model that peers serve under `name`, or else from a file or folder of that name. ".gguf" may be left out."""
    exact = [model for model in served if name in model.names]
    local = [model for model in served for each in model.names if name in _short_names(each)]
    return next(iter(exact or local), None)


def _short_names(name: str) -> tuple[str, ...]:
    path = PureWindowsPath(name)
    if name.lower().endswith(".gguf"):
        return path.name, path.stem
    return (path.name,) if path.anchor or name.startswith((".", "~")) else ()


def root_of(model: Model) -> str:
    """Return the root of a model that was opened from peers, or ""."""
    file = peer_file_of(model)
    return file.model.root if file else ""


def peer_file_of(model: Model) -> PeerFile | None:
    """Return the first file of a model that was opened from peers, or None."""
    if folders := received_folders(model):
        return folders[0].model.files[0]
    file = model.weights.file if isinstance(model, GgufModel) else None
    return file if isinstance(file, PeerFile) else None


def can_share(model: Model) -> bool:
    return isinstance(model, GgufModel) or bool(shared_folders(model))


def is_local_file(model: Model) -> bool:
    """Return whether what peers need of a model is in this machine's own files, so that its offer outlasts its spans."""
    if shared_folders(model):
        return not received_folders(model)
    is_gguf = isinstance(model, GgufModel) and all(isinstance(file, LocalFile) for file in model.weights.files)
    return is_gguf or is_converted_here(model)


def local_identity(model: Model) -> str:
    """Return a name for the present content of a model's local weight files, or "" if it is not in such files."""
    if is_converted_here(model) or (CHECKPOINT in shared_folders(model) and is_local_file(model)):
        return model.weights_id
    files = model.weights.files if isinstance(model, GgufModel) else ()
    return " ".join(f"{file.path} {file.stamp}" for file in files if isinstance(file, LocalFile))


def require_same_weights(own: Model, founders: Model, on_progress: Callable[[float], None]) -> None:
    """Raise InvalidWeights unless the tensors of a local model are those that the founder lists."""
    weights = own.weights if isinstance(own, GgufModel) else weights_on_disk(own)
    listed = _listed_weights(founders)
    if weights and listed and (differing := differing_tensors(weights, listed, on_progress)):
        more = f" and {len(differing) - 1} more" if len(differing) > 1 else ""
        file = weights.places[differing[0]].file
        raise InvalidWeights(
            f"{file} differs from the founder's copy in the tensor {differing[0][:100]}{more}, so one of the two is damaged",
            "download it again",
            "leave out --model to get the founder's weights from peers",
        )


def with_any_head(model: Model, runtime: Runtime, name: str | None, *, is_patient: bool = False) -> Runtime | None:
    """Add a head as `with_draft_head` does, but without a name prefer the founder's head to the model's own."""
    if name is None and isinstance(model, GgufModel) and isinstance(runtime, GgufRuntime):
        head = _founders_head(model, waits=True)
        if head is not None:
            return runtime.with_head(plan_head(head, model.weights, runtime.cutter))
    return with_draft_head(model, runtime, name, is_patient=is_patient)


def with_expected_head(model: Model, runtime: Runtime, name: str | None, *, is_patient: bool = False) -> Runtime | None:
    """Add a head as `with_any_head` does, but for planning, which does not wait while the founder is hashing."""
    if not (isinstance(model, GgufModel) and isinstance(runtime, GgufRuntime)):
        return None
    if (head := _expected_head(model, name, runtime.cutter, is_patient=is_patient)) is None:
        return None
    note_sources(head.weights, span_files.root())  # 0.9.0 has not noted it, and this start may do without the head.
    return runtime.with_head(head)


def make_offer(model: Model, head_name: str | None, on_chunk: Callable[[int], None], *, with_head: bool) -> Offer:
    """Collect what this machine can send of a model, hashing it unless it came from peers. Raises DsdError."""
    if received := received_folders(model):
        return pass_on_folders(received)
    if shared_folders(model):
        return hash_and_offer(folders_to_offer(model), {}, on_chunk)
    assert isinstance(model, GgufModel), "see can_share"
    weights = model.weights
    head = _head_plan(model, head_name) if with_head else None
    copies = dict(copies_in_spans(weights, model.cutter.cut))
    if head is not None:
        copies |= copies_in_spans(head.weights, head.cutter.cut)
    if head is not None and (own := head.own):
        copies |= copies_in_spans(own[1], lambda layers: own[0])
    if isinstance(weights.file, PeerFile):
        opened = {*weights.files, *(head.source.files if head else ()), *weights.file.model.with_role(OVERRIDES)}
        return pass_on(weights.file.model, opened, copies, {})
    groups = [OwnFiles(MODEL, weights, model.sampled_ranges(), is_converted_here=is_converted_here(model))]
    if head is not None and head.is_in_hash_list and head.source is not weights and head.source.are_local:
        groups.append(OwnFiles(HEAD, head.source))
    if projector := _intact_projector(model):
        groups.append(OwnFiles(PROJECTOR, projector, is_converted_here=is_converted_here(model)))
    if model.overrides:
        groups.append(overrides_to_offer(model.overrides))
    return hash_and_offer(groups, copies, on_chunk)


def _expected_head(model: GgufModel, name: str | None, cutter: Cutter, *, is_patient: bool = False) -> HeadPlan | None:
    """Return the head that this node would load with the last span, whether or not it serves that. Raises DsdError."""
    # It must not wait for a peer's hashing: two nodes that have joined each other would both wait.
    if name is None and (head := _founders_head(model, waits=False)):
        return plan_head(head, model.weights, cutter)
    return find_head(name, model, cutter, is_patient=is_patient)


def _head_plan(model: GgufModel, name: str | None) -> HeadPlan | None:
    try:
        return _expected_head(model, name, model.cutter)
    except DsdError as error:
        log.log(logging.WARNING if name else logging.INFO, "no draft head is offered to peers: %s", error)
        return None


def _intact_projector(model: GgufModel) -> Weights | None:
    from dsd_engine.llama_cpp.projector.source import local_projector, own_projector  # A client may not need it.

    if is_converted_here(model):
        return own_projector(model)
    if (path := local_projector(model)) is None:
        return None
    try:
        projector = Weights.of([LocalFile.open(path)])
        projector.require_intact()
    except InvalidWeights as error:
        log.warning("no projector is offered to peers: %s", error)
        return None
    return projector


def _founders_head(model: GgufModel, *, waits: bool) -> Weights | None:
    file = model.weights.file
    if isinstance(file, LanFirstFile):
        with suppress(NoPeers):  # The hub may have the head too.
            return _head_in(file.shared(waits))
    return _head_in(file.model) if isinstance(file, PeerFile) else None


def _head_in(shared: SharedModel | None) -> Weights | None:
    files = shared.with_role(HEAD) if shared else []
    return Weights.of(files) if files else None


def is_complete(model: Model) -> bool:
    """Return whether the hash list of a model from peers has all of its tensors."""
    if (weights := _listed_weights(model)) is None:
        return False
    return sum(len(file.listed.extents) - 1 for file in weights.files if isinstance(file, PeerFile)) >= len(weights.places)


def _listed_weights(model: Model) -> Weights | None:
    """Return the tensors of a model from peers, or None if they are those of an adapter's base on the hub."""
    if folders := received_folders(model):
        return folders[0].weights if folders[0].role == CHECKPOINT else None
    return model.weights if isinstance(model, GgufModel) else None
