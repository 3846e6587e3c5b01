"""Finds the draft model that this machine's node has downloaded, so that no client fetches a second copy."""

from contextlib import suppress
from dataclasses import replace

from dsd_core.errors import DsdError
from dsd_core.local_state.fetched_drafter import FetchedDrafter
from dsd_core.local_state.home_files import HomeFiles
from dsd_engine.loader.drafter_cache import MAX_DRAFTER_BYTES
from dsd_engine.loader.find import find_model, pinnable
from dsd_engine.weights.disk.stored_models import has_layers
from dsd_engine.weights.hub.names import HubName


def launchers_drafter(manifest_hash: str) -> FetchedDrafter | None:
    """Return the drafter of a running `dsd up` if it is for this target. It may have come from peers, and has its memory."""
    home = HomeFiles()
    with suppress(DsdError):  # `dsd` itself reports damaged files.
        fetched = FetchedDrafter.decode(home.read_state().drafter) if home.is_running() else None
        if fetched and fetched.target == manifest_hash:
            return fetched
    return None


def stored_drafter(name: HubName) -> str | None:
    """Return the name that opens a hub model from a node's span files, or None unless they hold all of its layers."""
    is_path = pinnable(str(replace(name, revision=""))) is None
    if is_path or not has_layers(str(name)):
        return None
    from dsd_engine.weights.hub.listing import Listing  # The hub's client takes 0.2 s to import.
    from dsd_engine.weights.hub.remote_file import HubFile

    listing = Listing.remembered(name.repository_id, name.revision or "main")
    # A later lookup may have moved the branch to a commit that was never opened, and opening it would ask the hub.
    if listing is None or not any(HubFile(listing, file).has_beginning for file in listing.sizes):
        return None
    pinned = str(replace(name, revision=listing.commit))
    with suppress(DsdError):
        model = find_model(pinned)
        runtime, layers = model.runtime("cpu"), range(model.shape.num_layers)
        size = runtime.size(0)
        if runtime.is_stored(layers) and size.span_bytes(layers) - size.buffers <= MAX_DRAFTER_BYTES:
            return pinned
    return None
