"""Opens a GGUF model only if its header is on this machine, so that a list of models need not wait for the hub."""

from contextlib import suppress

from dsd_core.errors import DsdError
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Model
from dsd_engine.weights.gguf.choice import matching, to_convert
from dsd_engine.weights.gguf.hub import HubFiles
from dsd_engine.weights.hub.names import HubName, expand_short_name
from dsd_engine.weights.hub.remote_file import HubFile


def open_hub_model(name: str, commit: str = "") -> Model | None:
    """Open a GGUF model of the hub at `commit` or else as it was last listed, or return None if that needs the hub."""
    hub = HubName.parse(expand_short_name(name))
    if hub is None or not (hub.quantisation or "gguf" in hub.repository_id.lower()):
        return None
    with suppress(DsdError, OSError):
        listing = HubFiles.remembered(hub.repository_id, commit or hub.revision or "main")
        if listing and _has_header(listing, hub.quantisation):
            return find_model(name, listing.commit)
    return None


def _has_header(listing: HubFiles, quantisation: str) -> bool:
    if to_convert(listing.sizes, quantisation, listing.repository_id):
        names = [name for name in listing.sizes if name.endswith(".safetensors")]
    else:
        names = matching(listing.sizes, quantisation)
    return any(not isinstance(file, HubFile) or file.has_beginning for file in map(listing.open, names))
