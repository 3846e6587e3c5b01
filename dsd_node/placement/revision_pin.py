"""The hub commit or the root that a node last served, kept in its data directory so that a restart serves the same weights."""

import logging
import re
from pathlib import Path

from dsd_core.backends.find import pinnable
from dsd_core.errors import StorageFull, UsageError
from dsd_core.hub.names import is_commit, strip_hub_url
from dsd_core.network import private_file

log = logging.getLogger(__name__)

FILE = "model_revision"
"""One line: the model's name, a space, and the commit."""
ROOT_FILE = "model_root"
"""One line, for a model from peers: the root, a space, and the model's name."""


def read_pin(data_dir: Path | None, model: str | None) -> str:
    """Return the commit that is pinned for `model`, or "". Raises UsageError for a damaged file."""
    if data_dir is None or model is None or not pinnable(model):
        return ""
    content = private_file.read_text(data_dir / FILE) or b""
    match content.decode(errors="replace").split():
        case []:
            return ""
        case [name, commit] if is_commit(commit):
            return commit if name == strip_hub_url(model) else ""
    raise UsageError(f"{data_dir / FILE} is damaged; delete it to serve the swarm's revision, or the newest")


def write_pin(data_dir: Path | None, model: str, commit: str) -> None:
    """Pin the commit of a hub model. A full disk is only a warning."""
    if data_dir is None or not is_commit(commit):
        return
    log.info("%s is pinned to commit %s in %s", model, commit, data_dir / FILE)
    _write(data_dir / FILE, f"{model} {commit}\n")


def read_root(data_dir: Path | None, model: str) -> str:
    """Return the root of the model that this node last received from peers, if that was named `model`, or ""."""
    content = private_file.read_text(data_dir / ROOT_FILE) if data_dir else None
    root, _, name = (content or b"").decode(errors="replace").strip().partition(" ")
    return root if name == model and re.fullmatch("[0-9a-f]{64}", root) else ""


def write_root(data_dir: Path | None, model: str, root: str) -> None:
    """Remember the root of a model from peers, so that the node can restart while its founder is off."""
    if data_dir is not None and root:
        _write(data_dir / ROOT_FILE, f"{root} {model}\n")


def _write(path: Path, line: str) -> None:
    try:
        private_file.replace(path, line.encode(errors="replace"))
    except (StorageFull, UsageError) as error:
        log.warning("%s", error)
