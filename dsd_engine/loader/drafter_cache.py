"""Draft models in the hub's download cache.

They are downloaded whole and then opened by their local path. So using a cached one never touches the network, and a name that
a peer recommends is never taken for a path.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import DsdError
from dsd_engine.weights.gguf.choice import choose, to_convert
from dsd_engine.weights.hub.cache import download_directory
from dsd_engine.weights.hub.names import HubName, is_commit
from dsd_engine.weights.hub.repository import CONFIG, Directory, weight_files

MAX_DRAFTER_BYTES = 6 * 10**9
"""The largest drafter that is downloaded or loaded unless the user names it: 3B parameters in 16 bits."""


def cached_drafter(name: HubName) -> str | None:
    """Return the local name of the newest complete copy in the cache, or None."""
    snapshots = (download_directory(name.repository_id) / "snapshots").glob(name.revision if is_commit(name.revision) else "*")
    for snapshot in sorted(snapshots, key=lambda path: -path.stat().st_mtime):
        sizes = {path.relative_to(snapshot).as_posix(): path.stat().st_size for path in snapshot.rglob("*") if path.is_file()}
        with suppress(DsdError):  # It lacks the weights, or this quantisation.
            files = gguf_files(name, sizes) or [CONFIG, "tokenizer.json", *weight_files(Directory(snapshot))]
            if sizes.keys() >= set(files) and sum(sizes[file] for file in files) <= MAX_DRAFTER_BYTES:
                return local_name(name, snapshot, sizes)
    return None


def gguf_files(name: HubName, files: Collection[str]) -> list[str]:
    """Return the parts of the GGUF file that `name` means, or none if it means the safetensors checkpoint."""
    is_gguf = name.quantisation or "gguf" in name.repository_id.lower()
    if not is_gguf or to_convert(files, name.quantisation, name.repository_id):
        return []
    return choose(files, name.quantisation, name.repository_id)


def local_name(name: HubName, snapshot: Path, files: Collection[str]) -> str:
    """Return the name by which `find_model` opens the copy in `snapshot`."""
    if parts := gguf_files(name, files):
        return str(snapshot / parts[0])
    return f"{snapshot}:{name.quantisation}" if name.quantisation else str(snapshot)
