"""The layers that a node last served, kept in its data directory so that a restart or a switch back downloads nothing."""

import logging
import re
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import StorageFull, UsageError
from dsd_core.network import private_file

log = logging.getLogger(__name__)

FILE = "layers"
"""One line for each model, the latest first: its manifest hash, a space, and A:B."""
MAX_MODELS = 32
"""The file must stay below `private_file.MAX_BYTES`."""


def read_last_layers(data_dir: Path | None, manifest_hash: str) -> range | None:
    """Return the span of this model that the node last served. It is only a preference, so a damaged file is ignored."""
    return _read(data_dir).get(manifest_hash) if data_dir else None


def write_last_layers(data_dir: Path | None, manifest_hash: str, layers: range) -> None:
    if data_dir is None:
        return
    others = [(model, span) for model, span in _read(data_dir).items() if model != manifest_hash]
    lines = [f"{model} {span.start}:{span.stop}\n" for model, span in [(manifest_hash, layers), *others]]
    try:
        private_file.replace(data_dir / FILE, "".join(lines[:MAX_MODELS]).encode())
    except (StorageFull, UsageError) as error:
        log.warning("%s", error)


def _read(data_dir: Path) -> dict[str, range]:
    content = None
    with suppress(UsageError):
        content = private_file.read_text(data_dir / FILE)
    lines = (re.fullmatch(rb"(\w+) (\d{1,4}):(\d{1,4})\s*", line) for line in (content or b"").splitlines())
    return {line[1].decode(): span for line in lines if line and (span := range(int(line[2]), int(line[3])))}
