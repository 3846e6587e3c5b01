"""Suggest similar names when a model is not found."""

from collections.abc import Iterable
from difflib import get_close_matches
from pathlib import Path

from dsd_engine.weights import toy_model
from dsd_engine.weights.hub.local_models import lm_studio_models, ollama_models
from dsd_engine.weights.hub.names import SHORT_NAMES

MIN_SIMILARITY = 0.6
"""Minimum similarity, from 0 to 1, for a name to be suggested. This is difflib's default."""


def suggest_name(name: str, known: Iterable[str], otherwise: str) -> str:
    """Return "did you mean ...?" with the closest known name, or `otherwise` if `name` is known or none is similar."""
    names = list(known)
    if name in names:
        return otherwise
    by_lower = {each.lower(): each for each in names}
    near = get_close_matches(name.lower(), by_lower, n=1, cutoff=MIN_SIMILARITY)
    return f"did you mean {by_lower[near[0]]}?" if near else otherwise


def suggest_local_name(name: str, known: Iterable[str], otherwise: str) -> str:
    """Suggest an `ollama:` or `lmstudio:` name. Their common prefix and tag would make any two similar."""

    def bare(full: str) -> str:
        return full.partition(":")[2].removesuffix(":latest").lower()

    by_bare = {bare(each): each for each in known}
    near = get_close_matches(bare(name), by_bare, n=1, cutoff=MIN_SIMILARITY)
    return f"did you mean {by_bare[near[0]]}?" if near else otherwise


def sibling_model_directories(path: Path) -> list[str]:
    """Return the model directories in the parent directory of `path`."""
    try:
        return [str(each.parent) for each in path.parent.glob("*/config.json")]
    except OSError:
        return []


def known_models(name: str) -> list[str]:
    """Return the candidates for a misspelt model name: the catalogue, models on this machine, and sibling directories."""
    repositories = (full.partition(":")[0] for full in SHORT_NAMES.values())
    local = [*toy_model.DIRECTORIES, *cached_models(), *lm_studio_models(), *ollama_models()]
    return [*SHORT_NAMES, *repositories, *local, *sibling_model_directories(Path(name))]


def cached_models() -> list[str]:
    """Return the ids of the models in the hub's download cache."""
    from huggingface_hub import constants

    try:
        folders = [each.name for each in Path(constants.HF_HUB_CACHE).glob("models--*") if each.is_dir()]
    except OSError:
        return []
    return [folder.removeprefix("models--").replace("--", "/") for folder in folders]
