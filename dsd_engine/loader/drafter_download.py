"""Download a draft model whole, within a size limit."""

import logging
from collections.abc import Callable

from dsd_core.errors import ModelNotFound, OutOfCapacity
from dsd_engine.loader.drafter_cache import MAX_DRAFTER_BYTES, gguf_files, local_name
from dsd_engine.model.torch_support import TorchMissing, has_torch
from dsd_engine.weights.hub.checkpoint_files import TOKENIZER_FILES
from dsd_engine.weights.hub.errors import hub_errors
from dsd_engine.weights.hub.listing import Listing
from dsd_engine.weights.hub.names import HubName
from dsd_engine.weights.hub.remote import WEIGHT_SUFFIXES, HubRepository
from dsd_engine.weights.hub.repository import CONFIG, INDEX
from dsd_engine.weights.hub.watched_download import describe

log = logging.getLogger(__name__)


def download_drafter(name: HubName, on_progress: Callable[[int, int], None] | None = None) -> str:
    """Download what the cache lacks, and return the local name.

    `on_progress` replaces the progress bar of the weights. An exception from it stops the transfer.
    Raises ModelNotFound, OutOfCapacity, StorageFull, or TorchMissing before it downloads weights that could not be loaded.
    """
    listing = Listing.find(name.repository_id, name.revision or "main")
    files = gguf_files(name, listing.sizes) or _checkpoint_files(listing)
    if not (name.quantisation or files[0].lower().endswith(".gguf") or has_torch()):
        raise TorchMissing.for_model(str(name))
    nbytes = sum(listing.sizes.get(file) or _file_size(listing, file) for file in files)
    if nbytes > MAX_DRAFTER_BYTES:
        raise OutOfCapacity(f"its {nbytes / 1e9:.1f} GB exceed {MAX_DRAFTER_BYTES / 1e9:g} GB", "name it with --drafter")
    if not (listing.snapshot / files[-1]).is_file():
        log.info("downloading the drafter %s (%.0f MB)", name, nbytes / 1e6)
    repository = HubRepository.of(listing)
    if on_progress:
        repository.fetch_weights([file for file in files if file.endswith(WEIGHT_SUFFIXES)], on_progress)
    for file in files:
        repository.fetch(file)
    return local_name(name, listing.snapshot, listing.sizes)


def _checkpoint_files(listing: Listing) -> list[str]:
    """List the checkpoint files to download. Weights come last, so that an interrupted download does not look complete."""
    weights = [file for file in listing.sizes if file.startswith("model") and file.endswith(".safetensors") and "/" not in file]
    if not weights:
        raise ModelNotFound(f"{listing.repository_id} has no safetensors weights", "choose another drafter")
    return [file for file in (CONFIG, INDEX, *TOKENIZER_FILES) if file in listing.sizes] + weights


def _file_size(listing: Listing, file: str) -> int:
    """Return a file's size in bytes from the cache or the hub, for mirrors that list files without sizes."""
    if (listing.snapshot / file).is_file():
        return (listing.snapshot / file).stat().st_size
    with hub_errors(listing.repository_id, file):
        return describe(listing.repository_id, file, listing.commit)[1]
