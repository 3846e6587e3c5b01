"""Ollama's names and manifests. A manifest lists a model's layers, each a file in `blobs`.

    manifests-v2/HOST/NAMESPACE/NAME/TAG    since Ollama 0.40: a manifest, or a list of one for each of its runners
    manifests/HOST/NAMESPACE/NAME/TAG       before; later releases leave a copy here only when they pull a model
"""

import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dsd_engine.weights.hub.foreign_files import files_matching, folders_among, read_json, read_text

OLLAMA = "ollama:"
SERVICE_FOLDERS = ("/usr/share/ollama/.ollama/models", "/var/lib/ollama/.ollama/models", "/var/lib/ollama")
"""Where Ollama keeps models on Linux when it runs as a service, depending on its package."""
LAYER_TYPE = "application/vnd.ollama.image."
HOST_ALIASES = {"registry.ollama.ai": "ollama.com", "huggingface.co": "hf.co"}


@dataclass(frozen=True, slots=True)
class Manifest:
    host: str
    name: str
    """The name as `dsd models` lists it: `ollama:[NAMESPACE/]NAME:TAG`."""
    layers: Mapping[str, Sequence[Path]]
    """The files of each kind of layer, such as `model` or `template`. They may be missing."""
    renderer: str = ""
    """The chat format that is built into Ollama, if the model uses one."""

    @property
    def weights(self) -> Path | None:
        """The GGUF file, or None if there is none, as for a cloud model, or if the download is incomplete."""
        needed = [path for kind in ("model", "projector", "template", "system") for path in self.layers.get(kind, ())]
        return self.layers["model"][0] if "model" in self.layers and all(map(os.path.isfile, needed)) else None

    @property
    def projector(self) -> Path | None:
        return self.layers["projector"][0] if "projector" in self.layers else None

    def text(self, kind: str) -> str:
        return read_text(self.layers[kind][-1]) if kind in self.layers else ""

    def json(self, kind: str) -> Any:
        return read_json(self.layers[kind][-1]) if kind in self.layers else None


def ollama_folders() -> list[Path]:
    services = SERVICE_FOLDERS if sys.platform == "linux" else ()
    return folders_among([os.environ.get("OLLAMA_MODELS"), "~/.ollama/models", *services])


def manifests() -> list[Manifest]:
    """Return the manifest of each name. Of two with one name, Ollama's own order decides."""
    found: dict[tuple[Path, str, str], Manifest] = {}
    for folder in ollama_folders():
        for path in files_matching(folder, "manifests-v2/*/*/*/*") + files_matching(folder, "manifests/*/*/*/*"):
            host, namespace, model, tag = path.parts[-4:]
            host = HOST_ALIASES.get(host.lower(), host.lower())
            name = f"{OLLAMA}{'' if namespace == 'library' else f'{namespace}/'}{model}:{tag}"
            if (key := (folder, host, name.lower())) not in found:
                options = [_manifest(folder, host, name, each) for each in _alternatives(folder, read_json(path))]
                found[key] = next((each for each in options if each.weights), options[0])
    return list(found.values())


def find_manifest(name: str) -> Manifest | None:
    """Return the manifest of `ollama:[[HOST/]NAMESPACE/]NAME[:TAG]`, whatever its case, or None for any other name."""
    if not name.startswith(OLLAMA):
        return None
    host, wanted = _split(name)
    named = [each for each in manifests() if each.name.lower() == wanted and host in ("", each.host)]
    return next((each for each in named if each.weights), named[0] if named else None)


def is_same_name(one: str, other: str) -> bool:
    """Return whether two names are equal, or are spellings of one Ollama model. The disk is not consulted."""
    are_ollamas = one.startswith(OLLAMA) and other.startswith(OLLAMA)
    return _split(one)[1] == _split(other)[1] if are_ollamas else one == other


def _split(name: str) -> tuple[str, str]:
    """Return a name's host, which may be "", and its listed form in lower case."""
    *places, model = re.sub("^https?://", "", name.removeprefix(OLLAMA).lower()).split("/")
    host = places.pop(0) if len(places) == 2 or places[:1] == ["ollama.com"] else ""
    path = "/".join([*(place for place in places if place != "library"), model if ":" in model else f"{model}:latest"])
    return HOST_ALIASES.get(host, host), OLLAMA + path


def _alternatives(folder: Path, document: Any) -> list[Any]:
    """Return a manifest, or those of a list. The one that was converted for llama.cpp comes first."""
    children = sorted(_objects(document, "manifests"), key=lambda child: child.get("runner") != "llamacpp")
    return [read_json(blob) for child in children if (blob := _blob(folder, child))] or [document]


def _manifest(folder: Path, host: str, name: str, document: Any) -> Manifest:
    layers: dict[str, list[Path]] = {}
    for layer in _objects(document, "layers"):
        if blob := _blob(folder, layer):
            layers.setdefault(str(layer.get("mediaType")).removeprefix(LAYER_TYPE), []).append(blob)
    blob = _blob(folder, document.get("config")) if isinstance(document, dict) else None
    config = read_json(blob) if blob else None
    return Manifest(host, name, layers, str(config.get("renderer") or "") if isinstance(config, dict) else "")


def _objects(document: Any, key: str) -> Iterator[dict[str, Any]]:
    listed = document.get(key) if isinstance(document, dict) else None
    return (each for each in (listed if isinstance(listed, list) else ()) if isinstance(each, dict))


def _blob(folder: Path, descriptor: Any) -> Path | None:
    digest = re.fullmatch("sha256:([0-9a-f]{64})", str(descriptor.get("digest"))) if isinstance(descriptor, dict) else None
    return folder / "blobs" / f"sha256-{digest[1]}" if digest else None
