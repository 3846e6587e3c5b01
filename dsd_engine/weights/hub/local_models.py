"""The GGUF files that LM Studio and Ollama have downloaded, under names such as `lmstudio:NAME` and `ollama:NAME:TAG`.

Their folders are only read. Both programs keep them in the user's home directory on every system, unless told otherwise.
"""

import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from dsd_engine.weights.hub.foreign_files import files_matching, folders_among, read_json, read_text
from dsd_engine.weights.hub.ollama import OLLAMA, find_manifest, manifests

__all__ = ["LM_STUDIO", "OLLAMA", "lm_studio_models", "local_file", "ollama_models"]

LM_STUDIO = "lmstudio:"
_PART = re.compile(r"-(\d{5})-of-\d{5}$")


def local_file(name: str) -> Path | None:
    """Return the file that a name of LM Studio's or Ollama's stands for, whatever its case, or None."""
    if name.startswith(LM_STUDIO):
        files = {each.lower(): path for each, path in lm_studio_models().items()}
        return files.get(name.lower()) or files.get(name.lower().removesuffix(".gguf"))
    manifest = find_manifest(name)
    return manifest.weights if manifest else None


def lm_studio_models() -> dict[str, Path]:
    """Return the first or only file of each model by name. One whose name is taken also gets its folders' names."""
    models: dict[str, Path] = {}
    for folder in _lm_studio_folders():
        for path in files_matching(folder, "*/*/*.gguf") + files_matching(folder, "*/*/*/*.gguf"):
            part = _PART.search(path.stem)
            if "mmproj" not in path.name.lower() and not path.name.startswith(".") and not (part and int(part[1]) > 1):
                name = _PART.sub("", path.stem)
                unique = f"{path.parent.relative_to(folder).as_posix()}/{name}" if LM_STUDIO + name in models else name
                models.setdefault(LM_STUDIO + unique, path)
    return models


def ollama_models() -> dict[str, Path]:
    """Return the weights of each model by name."""
    models: dict[str, Path] = {}
    for manifest in manifests():
        if weights := manifest.weights:
            models.setdefault(manifest.name, weights)
    return models


def _lm_studio_folders() -> list[Path]:
    """Return the folder that each installation's settings name, and its default one. A pointer file names a moved one."""
    pointer = read_text(Path(os.path.expanduser("~/.lmstudio-home-pointer"))).strip()
    with suppress(ValueError):  # Some versions write the path as a JSON string.
        pointer = json.loads(pointer)

    def candidates() -> Iterator[Any]:
        for home in folders_among([pointer, "~/.lmstudio", "~/.cache/lm-studio"]):
            settings = read_json(home / "settings.json")
            yield settings.get("downloadsFolder") if isinstance(settings, dict) else None
            yield str(home / "models")

    return folders_among(list(candidates()))
