"""Draft models in the hub's download cache.

They are downloaded whole and then opened by their local path. So using a cached one never touches the network, and a name that
a peer recommends is never taken for a path.
"""

import logging
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from huggingface_hub import get_hf_file_metadata, hf_hub_url

from dsd_core.errors import DsdError, ModelNotFound, OutOfCapacity
from dsd_core.gguf.choice import choose, to_convert
from dsd_core.model.hub import HubRepository
from dsd_core.model.hub_cache import download_directory
from dsd_core.model.hub_errors import hub_errors
from dsd_core.model.hub_listing import Listing
from dsd_core.model.names import HubName, is_commit
from dsd_core.model.pretrained_tokenizer import TOKENIZER_FILES
from dsd_core.model.repository import CONFIG, INDEX, Directory, weight_files

log = logging.getLogger(__name__)

MAX_DRAFTER_BYTES = 6 * 10**9
"""The largest drafter that is downloaded or loaded unless the user names it: 3B parameters in 16 bits."""


def cached_drafter(name: HubName) -> str | None:
    """Return the local name of the newest complete copy in the cache, or None."""
    snapshots = (download_directory(name.repository_id) / "snapshots").glob(name.revision if is_commit(name.revision) else "*")
    for snapshot in sorted(snapshots, key=lambda path: -path.stat().st_mtime):
        sizes = {path.relative_to(snapshot).as_posix(): path.stat().st_size for path in snapshot.rglob("*") if path.is_file()}
        with suppress(DsdError):  # It lacks the weights, or this quantisation.
            files = _gguf_files(name, sizes) or [CONFIG, "tokenizer.json", *weight_files(Directory(snapshot))]
            if sizes.keys() >= set(files) and sum(sizes[file] for file in files) <= MAX_DRAFTER_BYTES:
                return _local_name(name, snapshot, sizes)
    return None


def download_drafter(name: HubName) -> str:
    """Download what the cache lacks, and return the local name. Raises ModelNotFound, OutOfCapacity or StorageFull."""
    listing = Listing.find(name.repository_id, name.revision or "main")
    files = _gguf_files(name, listing.sizes) or _checkpoint_files(listing)
    nbytes = sum(listing.sizes.get(file) or _file_size(listing, file) for file in files)
    if nbytes > MAX_DRAFTER_BYTES:
        raise OutOfCapacity(f"its {nbytes / 1e9:.1f} GB exceed {MAX_DRAFTER_BYTES / 1e9:g} GB; name it with --drafter")
    if not (listing.snapshot / files[-1]).is_file():
        log.info("downloading the drafter %s (%.0f MB)", name, nbytes / 1e6)
    for file in files:
        HubRepository.of(listing).fetch(file)
    return _local_name(name, listing.snapshot, listing.sizes)


def _gguf_files(name: HubName, files: Collection[str]) -> list[str]:
    """Return the parts of the GGUF file that `name` means, or none if it means the safetensors checkpoint."""
    is_gguf = name.quantisation or "gguf" in name.repository_id.lower()
    if not is_gguf or to_convert(files, name.quantisation, name.repository_id):
        return []
    return choose(files, name.quantisation, name.repository_id)


def _checkpoint_files(listing: Listing) -> list[str]:
    """The weights come last, so that an interrupted download does not look complete."""
    weights = [file for file in listing.sizes if file.startswith("model") and file.endswith(".safetensors") and "/" not in file]
    if not weights:
        raise ModelNotFound(f"{listing.repository_id} has no safetensors weights; choose another drafter")
    return [file for file in (CONFIG, INDEX, *TOKENIZER_FILES) if file in listing.sizes] + weights


def _file_size(listing: Listing, file: str) -> int:
    """Some mirrors list files without their sizes."""
    if (listing.snapshot / file).is_file():
        return (listing.snapshot / file).stat().st_size
    with hub_errors(listing.repository_id, file):
        size = get_hf_file_metadata(hf_hub_url(listing.repository_id, file, revision=listing.commit)).size
    if size is None:
        raise ModelNotFound(f"the hub does not state the size of {file}; name the model with --drafter")
    return size


def _local_name(name: HubName, snapshot: Path, files: Collection[str]) -> str:
    if parts := _gguf_files(name, files):
        return str(snapshot / parts[0])
    return f"{snapshot}:{name.quantisation}" if name.quantisation else str(snapshot)
