"""The disk space that DSD takes, by model, and the removal of a model's layers. Only DSD's own folders are touched."""

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath

from dsd_core.errors import ModelNotFound, StorageFull, UsageError
from dsd_core.system import data_dirs
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.hub.cache import download_directory
from dsd_engine.weights.hub.names import HubName, expand_short_name, strip_hub_url
from dsd_engine.weights.hub.suggestions import suggest_name
from dsd_engine.weights.retention import in_use
from dsd_engine.weights.retention.deletion import Kind
from dsd_engine.weights.retention.in_use import LOCK_SUFFIXES

MAX_NAME_BYTES = 4096
_SNAPSHOT = re.compile(r".*[/\\]models--([^/\\]+?)--([^/\\]+)[/\\]snapshots[/\\][0-9a-f]{40}(:\w+)?")


@dataclass(frozen=True, slots=True)
class StoredModel:
    """The layers of one model on this machine, finished or not."""

    name: str
    """The argument for `dsd rm`. Earlier releases stored no name, so it may be the start of the model's hash."""
    size_bytes: int
    is_in_use: bool
    last_used: float
    """A Unix time."""
    folders: tuple[Path, ...]


def root() -> Path:
    return span_files.root().parent


def folders_root() -> Path:
    """Return the place of the configs, tokenizers and adapters that have come from peers."""
    return root() / "folders"


def last_served(node: str, data_dir: Path | None) -> in_use.LastServed:
    return in_use.LastServed(span_files.root(), node, data_dir)


def stored_models() -> list[StoredModel]:
    """Return the models of which DSD has stored layers, the largest first."""
    by_name: dict[str, list[Path]] = {}
    for folder in sorted(span_files.root().glob("*")):
        if Kind.SPAN_FOLDER.owns(folder) and not folder.is_symlink() and _own_files_in(folder):
            by_name.setdefault(_name_in(folder), []).append(folder)
    models = []
    for name, folders in by_name.items():
        locks = [lock for folder in folders for lock in _locks_in(folder)]
        last_used = max(map(_modified_at, [*folders, *locks]))
        nbytes = sum(_freed_by(path) for folder in folders for path in _own_files_in(folder))
        models.append(StoredModel(name, nbytes, any(map(in_use.is_claimed, locks)), last_used, tuple(folders)))
    return sorted(models, key=lambda model: -model.size_bytes)


def has_layers(name: str) -> bool:
    """Return whether any layers of a model are stored under this name, finished or not."""
    wanted = _full_name(name)
    return any(_full_name(_name_in(folder)) == wanted and _own_files_in(folder) for folder in span_files.root().glob("*"))


def other_bytes() -> dict[str, int]:
    """Return the size of what DSD stores besides layers, by a description."""
    caches = sum(size_of(folder) for folder in root().glob("*") if folder != span_files.root())
    return {"headers and checksums": caches, "GPU builds": size_of(data_dirs.default("llama.cpp"))}


def size_of(directory: Path) -> int:
    """Return the bytes that deleting a directory would free."""
    return sum(_freed_by(Path(parent, file)) for parent, _, files in os.walk(directory) for file in files)


def _freed_by(file: Path) -> int:
    """Return the bytes that deleting a file would free. A download takes only what has arrived, and a link nothing."""
    with suppress(OSError):
        found = file.lstat()
        return min(found.st_size, 512 * getattr(found, "st_blocks", found.st_size)) if found.st_nlink <= 1 else 0
    return 0


def remove_model(name: str) -> list[StoredModel]:
    """Delete the stored layers of a model, and return what was deleted. Those of a stopped node are not spared.

    Raises ModelNotFound if there are none, UsageError if they are in use or the name is ambiguous, and StorageFull.
    """
    stored = stored_models()
    found = [model for model in stored if _full_name(model.name) == _full_name(name)]
    found = found or [model for model in stored if name in _short_names(model.name)]
    if not found:
        raise ModelNotFound(f"DSD stores no layers of {name[:200]}", _where_else(name, stored))
    if len({_full_name(model.name) for model in found}) > 1:
        raise UsageError(f"{name} may be {' or '.join(model.name for model in found)}", "name one of them")
    folders = [folder for model in found for folder in model.folders]
    spans = {lock.with_suffix(".lock") for folder in folders for lock in _locks_in(folder)}
    try:
        if not in_use.delete_spans(sorted(spans), "`dsd rm` asked for it"):
            raise UsageError(f"{name} is in use on this machine", "switch with `dsd use`, or run `dsd down`, and try again")
    except OSError as error:
        raise StorageFull(f"{error.filename} cannot be deleted ({error.strerror})", "check its permissions") from None
    for folder in folders:
        in_use.delete_span_folder(folder)
    return found


def _where_else(name: str, stored: list[StoredModel]) -> str:
    full = expand_short_name(strip_hub_url(name))
    if os.path.exists(full):
        return "its file is your own, and DSD never deletes that"
    if name in (folder.name for folder in span_files.root().glob("*")):
        return f"{span_files.root() / name} is your own, and DSD never deletes that"
    if (hub := HubName.parse(full)) and download_directory(hub.repository_id).is_dir():
        return f"the Hugging Face cache, which other programs share, has files of it: `hf cache rm model/{hub.repository_id}`"
    return suggest_name(name, (model.name for model in stored), "`dsd models` lists what it stores")


def _full_name(name: str) -> str:
    full = expand_short_name(strip_hub_url(name))
    return os.path.realpath(full) if os.path.exists(full) else full.lower()


def _short_names(name: str) -> tuple[str, ...]:
    """Return a model's name without its folder, or without its quantisation and revision."""
    if hub := HubName.parse(expand_short_name(name)):
        return (hub.repository_id,)
    return PureWindowsPath(name).name, PureWindowsPath(name).stem


def _name_in(folder: Path) -> str:
    with suppress(OSError), (folder / in_use.NAME_FILE).open("rb") as file:
        if name := file.read(MAX_NAME_BYTES).decode(errors="replace").strip():
            cached = _SNAPSHOT.fullmatch(name)  # A drafter in the Hugging Face cache is opened by its path.
            return f"{cached[1]}/{cached[2]}{cached[3] or ''}" if cached else name
    return f"projector-{folder.name[-8:]}" if folder.name.startswith("projector-") else folder.name[:12]


def _own_files_in(folder: Path) -> list[Path]:
    return sorted(filter(Kind.SPAN.owns, folder.glob("*")))


def _locks_in(folder: Path) -> list[Path]:
    return [path for path in _own_files_in(folder) if path.suffix in LOCK_SUFFIXES]


def _modified_at(path: Path) -> float:
    with suppress(OSError):
        return path.stat().st_mtime
    return 0.0
