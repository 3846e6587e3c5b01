"""Choose a draft model for the user: the swarm's recommendation, or else the target's sibling or the general drafter."""

import logging
from collections.abc import Callable
from pathlib import Path

from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.drafters.stored import stored_drafter
from dsd_core.errors import DsdError, cause_of
from dsd_core.local_state.fetched_drafter import FetchedDrafter
from dsd_engine.drafters.local import DrafterSource, load_drafter
from dsd_engine.loader.drafter_cache import cached_drafter
from dsd_engine.loader.shared_models import PeerModels
from dsd_engine.loader.siblings import find_drafters
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.interface import Model, Tokenizer
from dsd_engine.model.torch_support import has_torch
from dsd_engine.weights.hub.names import HubName
from dsd_engine.weights.sharing.peer_weights import PeerWeights

log = logging.getLogger(__name__)

CACHED = "cached:"
"""A client's `drafter` that works like the default, but prints no hint, since the caller offers the download itself."""


def drafter_candidates(model: Model, tokenizer: Tokenizer, recommended: str) -> list[HubName]:
    """Return the drafters to try, best first. `recommended` comes from peers, and counts only if it names a hub repository."""
    names = [recommended, *find_drafters(model, tokenizer.get_vocab())]
    parsed = map(HubName.parse, dict.fromkeys(names))
    return [name for name in parsed if name is not None and "/" in name.repository_id]


def missing_drafter(candidates: list[HubName]) -> str:
    """Return the best candidate that this installation could run, unless it is on the disk. The hub is not contacted."""
    for name in candidates:
        if name.quantisation or "gguf" in name.repository_id.lower() or has_torch():
            return "" if cached_drafter(name) or stored_drafter(name) else str(name)
    return ""


def load_fetched_drafter(
    fetched: FetchedDrafter, target: TargetModel, peers: PeerWeights, thread: ComputeThread
) -> DrafterSource | None:
    """Load what this machine's node has put on the disk. A failure is reported in one line, and returns None."""
    try:
        models = PeerModels(peers, wait_seconds=0.0, needs_tensors=True)
        model = models.open(fetched.name, fetched.root) if fetched.root else fetched.name
        return load_drafter(
            model, target.tokenizer, target.shape.vocab_size, thread, auto_name=fetched.title,
            device=fetched.device, memory=fetched.memory, loan=Path(fetched.loan) if fetched.loan else None,
        )  # fmt: skip
    except (DsdError, OSError, ImportError) as error:
        cause = cause_of(error)
        log.warning("cannot load the draft model %s (%s); answers are the same without it, but slower", fetched.title, cause)
        return None


def load_auto_drafter(
    candidates: list[HubName], target: TargetModel, thread: ComputeThread, *, download: bool, hints: bool = True
) -> DrafterSource | None:
    """Load the first candidate that works, or return None. Without `download`, only the disk is searched.

    A drafter affects only speed, so failures are reported in one line and not raised.
    """
    if not candidates:
        if download:
            log.info("no smaller draft model is known for %s; continuing with --drafter recall", target.name)
        return None
    in_hub_cache: Callable[[HubName], str | None] = cached_drafter
    if download:
        from dsd_engine.loader.drafter_download import download_drafter  # The hub's client takes 0.2 s to import.

        in_hub_cache = download_drafter

    drafter, chosen, failures = None, "recall", []
    for name in candidates:
        try:
            if local := stored_drafter(name) or in_hub_cache(name):
                drafter = load_drafter(local, target.tokenizer, target.shape.vocab_size, thread, auto_name=str(name))
                chosen = str(name)
                break
        except (DsdError, OSError, ImportError) as error:
            failures.append(f"{name} ({cause_of(error)})")
    if failures:
        log.warning("cannot draft with %s; continuing with --drafter %s", " or ".join(failures), chosen)
    elif drafter is None and hints:
        log.info("hint: --drafter auto downloads %s, a draft model that can speed up decoding", candidates[0])
    return drafter
