"""GGUF models by name: a file, a directory, a repository of the hub."""

from collections.abc import Sequence
from pathlib import Path

from dsd_core.errors import InvalidWeights, ModelNotFound
from dsd_core.gguf.choice import choose, models_among, to_convert
from dsd_core.gguf.conversion.file import convert
from dsd_core.gguf.format import StoredFile
from dsd_core.gguf.local_file import LocalFile
from dsd_core.gguf.model import GgufModel
from dsd_core.gguf.weights import Weights, part_names
from dsd_core.model.names import HUB_NAME, SHORT_NAMES, is_hub_name
from dsd_core.model.nearest import advice
from dsd_core.model.repository import Directory

__all__ = ["GgufModel", "find"]


def find(name: str) -> GgufModel | None:
    """A model by the name that a user gives it, or None where that is no name of a GGUF model:

        model.gguf, sha256-0123...              a file, whatever its name; of a split one any part
        models/tiny                             a directory with one GGUF model in it
        OWNER/NAME-GGUF, OWNER/NAME:Q4_K_M      a repository of the hub, and a quantisation; also with @REVISION
        OWNER/NAME:Q8_0, models/tiny:Q8_0       the same of safetensors, which are converted here
        smollm2                                 one of SHORT_NAMES

    Raises ModelNotFound, InvalidWeights or UnsupportedModel.
    """
    try:
        files = _files(SHORT_NAMES.get(name, name))
    except ModelNotFound as error:
        if name not in SHORT_NAMES:
            raise
        repository_id = SHORT_NAMES[name].partition(":")[0]
        raise type(error)(f"{str(error).partition(';')[0]}; fetch it once with: hf download {repository_id}") from error
    return None if files is None else GgufModel.of(name, Weights.of(files))


def _files(name: str) -> Sequence[StoredFile] | None:
    """All parts of the model's file."""
    path = _path(name)
    if path is not None and path.is_file():
        if path.suffix == ".safetensors":
            raise ModelNotFound(f"{name} is one file of a model; name the directory that it lies in")
        return _parts(path)
    if path is not None and path.is_dir():
        return _in_directory(path, "")
    place, _, quantisation = name.rpartition(":")
    path = _path(place) if place else None
    if path is not None and path.is_dir():
        return _in_directory(path, quantisation)
    if name.lower().endswith(".gguf"):
        raise _missing(name)
    match = HUB_NAME.fullmatch(name) if is_hub_name(name) and "/" in name else None
    if match is None or not (match["quantisation"] or "gguf" in name.lower()):
        return None
    return _on_the_hub(match["id"], match["revision"] or match["late_revision"] or "main", match["quantisation"] or "")


def _in_directory(directory: Path, wanted: str) -> Sequence[StoredFile] | None:
    """None where no quantisation is wanted and it has no GGUF model, or is one of safetensors with others beside it."""
    files = [each.name for each in directory.iterdir()]
    if quantisation := to_convert(files, wanted, str(directory)):
        return [convert(Directory(directory), lambda file: LocalFile.open(directory / file), quantisation)]
    if not wanted and (not models_among(files) or any(file.endswith(".safetensors") for file in files)):
        return None
    return _parts(directory / choose(files, wanted, str(directory))[0])


def _on_the_hub(repository_id: str, revision: str, wanted: str) -> Sequence[StoredFile]:
    from dsd_core.gguf.hub import HubFiles

    found = HubFiles.find(repository_id, revision)
    if quantisation := to_convert(found.sizes, wanted, repository_id):
        return [convert(found.repository, found.open, quantisation)]
    return [found.open(part) for part in choose(found.sizes, wanted, repository_id)]


def _path(name: str) -> Path | None:
    """What the name is a path of, if there is something."""
    try:
        path = Path(name).expanduser()
        return path if path.exists() else None
    except (OSError, ValueError, RuntimeError):  # too long for any file, with a null byte in it, or of an unknown user
        return None


def _parts(path: Path) -> list[StoredFile]:
    """The file, or all parts of the split one that it belongs to."""
    parts = [path.with_name(name) for name in part_names(path.name)]
    for part in parts:
        if not part.exists():
            raise InvalidWeights(f"{part.name} is missing in {path.parent}, a part of the same model; download it too")
    return [LocalFile.open(part) for part in parts]


def _missing(name: str) -> ModelNotFound:
    beside = (str(each) for each in Path(name).expanduser().parent.glob("*.gguf"))
    return ModelNotFound(f"there is no file {name[:200]}; {advice(name, beside, 'check the path')}")
