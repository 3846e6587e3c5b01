"""Finds the projector that lies beside a model's file."""

from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from dsd_core.errors import DsdError
from dsd_engine.weights.gguf.choice import models_among, names_quantisation
from dsd_engine.weights.gguf.format import read_header
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.projector_file import best_projector, projector_for
from dsd_engine.weights.hub.links import link_chain


def projector_beside(model: Path) -> Path | None:
    """Return the model's `mmproj` file, beside it or beside what it links to. It may be above a quantisation's folder."""
    for path in link_chain(model):
        folder = path.parent
        for directory in (folder, folder.parent) if names_quantisation(folder.name) else (folder,):
            if chosen := _projector_in(directory, path):
                return directory / chosen
    return None


def files_in(directory: Path) -> list[str]:
    return [path.name for path in directory.glob("*.gguf")]


def _projector_in(directory: Path, model: Path) -> str | None:
    """Choose by the files' names, or else by their headers: the variants of one model may be named in any way."""
    files = files_in(directory)
    if (chosen := projector_for(model.name, files)) or best_projector(files) is None:
        return chosen
    own = _identity(model)
    identities = {name: _identity(directory / name) for name in models_among(files)}
    variants = [name for name, identity in identities.items() if identity == own]
    rivals = [name for name, identity in identities.items() if identity not in (own, None)]
    projectors = [name for name in files if best_projector([name])]
    return next(filter(None, (projector_for(name, [*rivals, *projectors]) for name in (model.name, *variants))), None)


def _identity(path: Path) -> str | None:
    """Return what all quantisations of a model have in common, or None if the file is no model."""
    with suppress(DsdError):
        return _identity_of(LocalFile.open(path))
    return None


@lru_cache(maxsize=256)
def _identity_of(file: LocalFile) -> str:
    header = read_header(file)
    return repr((header.value("general.name"), sorted(Hyperparameters.of(header, str(file)).stored.items())))
