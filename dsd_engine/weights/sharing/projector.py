"""A model's vision projector from peers. It is downloaded, resumed and evicted like a span file."""

from dsd_core.errors import InvalidWeights
from dsd_engine.weights.gguf.weights import Weights
from dsd_engine.weights.sharing.hash_list import PROJECTOR
from dsd_engine.weights.sharing.peer_files import PeerFile

MAX_PROJECTOR_BYTES = 16 << 30
"""Several times the largest published projector."""


def has_shared_projector(weights: Weights) -> bool:
    """Return whether the model came from peers, and its founder offers a projector."""
    return _projector_of(weights) is not None


def shared_projector(weights: Weights) -> Weights | None:
    """Read the header of the founder's projector, or return None if there is none. It blocks.

    Raises NoPeers or InvalidWeights.
    """
    file = _projector_of(weights)
    if file is None:
        return None
    listed = Weights.of([file])
    extents = {(extent.start, extent.length) for extent in file.listed.extents}
    if file.size > MAX_PROJECTOR_BYTES or any((one.start, one.nbytes) not in extents for one in listed.tensors.values()):
        raise InvalidWeights(f"{file} contradicts its hash list, or is too large", "ask the founder to replace it")
    return listed


def _projector_of(weights: Weights) -> PeerFile | None:
    return next(iter(weights.file.model.with_role(PROJECTOR)), None) if isinstance(weights.file, PeerFile) else None
