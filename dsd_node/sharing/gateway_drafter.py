"""Fetches a draft model for this machine's gateway while the node serves, and offers it to the other machines.

The node does this because it knows which memory is left, and because only nodes send weights to peers. Each step is a
`drafter` event, from which `dsd up` tells the user and the gateway.

A far pipeline may gain from a larger size of the automatic drafter. That is fetched while the smallest drafts. Peers are
offered only the smallest, since their pipelines and their memory differ.
"""

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path, PureWindowsPath

from dsd_core.cli.events import Events
from dsd_core.errors import DsdError, OutOfCapacity, PeerLost, UsageError, VocabularyMismatch, cause_of
from dsd_core.local_state.fetched_drafter import FetchedDrafter
from dsd_core.membership.ids import PeerId
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import ModelIdentity, PeerRecord, SharingInfo, State, is_same_model
from dsd_core.sizes import format_bytes
from dsd_core.system.tasks import first_of
from dsd_engine.loader.draft_vocabulary import can_draft
from dsd_engine.loader.drafter_cache import MAX_DRAFTER_BYTES, cached_drafter
from dsd_engine.loader.find import find_model, pinnable
from dsd_engine.loader.shared_models import PeerModels, root_of
from dsd_engine.loader.siblings import AUTO, can_give_way, drafter_cache_bytes, drafter_for, vocabulary_of
from dsd_engine.model.interface import Model
from dsd_engine.weights.hub.names import HubName, is_hub_name
from dsd_engine.weights.retention.in_use import FileClaim, LastServed
from dsd_engine.weights.sharing.fetcher import result_of
from dsd_engine.weights.sharing.peer_files import cache_path
from dsd_node.sharing.drafter_cancellation import last_cancellation
from dsd_node.sharing.drafter_sizes import Sizes, SizeWatch
from dsd_node.sharing.offers import Offers

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0
"""The interval at which the founder's record is read."""
FOUNDER_SECONDS = 900.0
"""How long a machine waits for the founder's copy before it asks the hub. The founder first downloads its own layers."""
RETRY_SECONDS = 600.0
"""The pause after a failed download. The hub or the network may be back by then."""
PROGRESS_SECONDS = 1.0


class _NotStored(DsdError):
    """The drafter needs a download, which has to wait."""


class _Cancelled(DsdError):
    """The owner has cancelled the download. No drafter is fetched until the next model or start."""


@dataclass(frozen=True, slots=True)
class DrafterRequest:
    """A loaded model that may get a drafter."""

    target: Model
    choice: str
    """The drafter that the user named, or AUTO."""
    device: str
    lacking_bytes: int
    """The drafter's memory if the node could not leave it free, or else 0."""
    memory: int = 0
    """The bytes that the node has left for it."""
    loan: str = ""
    """The directory through which the node reclaims them, or ""."""
    sizes: Sizes | None = None


@dataclass(frozen=True, slots=True)
class DrafterCandidate:
    name: str
    root: str = ""
    """The root that the founder has signed, if the weights come from peers."""
    founder: PeerId | None = field(default=None, compare=False)

    @property
    def title(self) -> str:
        return self.name if is_hub_name(self.name) else PureWindowsPath(self.name).name


def next_candidate(
    own: str, held: DrafterCandidate | None, founder: PeerRecord | None, target: ModelIdentity, *, may_wait: bool
) -> DrafterCandidate | None:
    """Return the drafter to fetch now for "auto", or None to keep what is `held` or to wait.

    `own` is this machine's own pick, or "". `founder` is the record of the other machine that founded the swarm. Its drafter
    comes first, since that needs no hub. During a switch it may still hold the earlier model.
    """
    if founder and founder.is_paused:
        founder = None
    has_target = founder is not None and is_same_model(founder.holding, target)
    if founder and has_target and founder.sharing.drafter and founder.sharing.drafter_root:
        offered = DrafterCandidate(founder.sharing.drafter, founder.sharing.drafter_root, founder.peer)
        return None if held and held.title == offered.title else offered
    is_coming = founder is not None and (not has_target or founder.state is not State.SERVING or bool(founder.sharing.drafter))
    return None if held or not own or (is_coming and may_wait) else DrafterCandidate(own)


class GatewayDrafter:
    """Keeps a drafter for the node's present model on the disk. Its methods are called on the event loop."""

    def __init__(
        self,
        models: PeerModels,
        offers: Offers | None,
        records: Callable[[], Sequence[PeerRecord]],
        founder: Callable[[], PeerId | None],
        events: Events,
        may_download: Callable[[], bool] = lambda: True,
        data_dir: Path | None = None,
    ) -> None:
        """`offers` is None if the node shares no weights. `founder` returns the founder's id, unless it is this node's.

        `may_download` is false while the swarm serves a model because a request has named it.
        """
        self._may_download = may_download
        self._data_dir = data_dir
        self._models = models
        self._offers = offers
        self._records = records
        self._founder = founder
        self._events = events
        self._request: DrafterRequest | None = None
        self._changed = asyncio.Event()
        self._shared: DrafterCandidate | None = None
        """The drafter that peers are told of while it is being fetched, and afterwards with its root."""
        self._claim = FileClaim()
        """Keeps the drafter on the disk, whether or not a gateway has loaded it."""
        self._ready: dict[str, FetchedDrafter] = {}
        """The drafters that `_claim` keeps, by title: one, or several sizes of the automatic one."""
        self.last_served: LastServed | None = None
        self.is_fetching = False
        self.fetched: Model | None = None
        """The drafter of the present model, once it is on the disk."""

    def follow(self, request: DrafterRequest | None) -> None:
        """Supply a drafter for a model that has just been loaded, or none. A move matters only if it leaves other memory."""
        if _key(request) != _key(self._request):
            # Peers must learn with this node's first serving record that a drafter may come, or they would ask the hub.
            may_come = request and self._offers and not request.lacking_bytes
            self._request, self._shared = request, DrafterCandidate(AUTO) if may_come else None
            self.fetched = None
            self._changed.set()

    def stated_in(self, info: SharingInfo, model: ModelIdentity) -> SharingInfo:
        """Add the drafter to the sharing fields of the record that announces `model`."""
        if self._shared is None or self._request is None or not is_same_model(self._request.target.shape, model):
            return info
        return replace(info, drafter=self._shared.title, drafter_root=self._shared.root)

    async def run(self) -> None:
        await self._changed.wait()
        try:
            while True:
                self._changed.clear()
                self._events.emit("drafter", state="none")
                await first_of(self._changed.wait(), self._supply_and_wait())
                await self._keep(FileClaim())
        finally:
            self._claim.close()

    async def _keep(self, claim: FileClaim) -> None:
        """Keep these files on the disk, also after the node has stopped, and release those of the earlier drafter."""
        earlier, self._claim, self._ready = self._claim, claim, {}
        earlier.close()
        await self._note_claim()

    async def _note_claim(self) -> None:
        if self.last_served:
            await asyncio.to_thread(self.last_served.note, "drafter", self._claim)

    async def _supply_and_wait(self) -> None:
        if request := self._request:
            try:
                await self._supply(request)
            except DsdError as error:
                self._shared = None
                await self._keep(FileClaim())
                self._events.emit("drafter", state="failed", message=f"no draft model: {cause_of(error)}")
        await self._changed.wait()

    async def _supply(self, request: DrafterRequest) -> None:
        """Fetch the named drafter if it suits the model, and otherwise follow the founder's or fetch the automatic one."""
        if request.lacking_bytes:
            raise OutOfCapacity(f"the model needs the {format_bytes(request.lacking_bytes)} of memory that one would take")
        if request.choice != AUTO and await self._fetch_named(request):
            return
        sizing = SizeWatch(request.sizes, request.memory) if request.sizes and len(request.sizes.family) > 1 else None
        own = await asyncio.to_thread(_own_pick, request.target, recommended_drafter(self._records(), request.target.shape))
        held: DrafterCandidate | None = None
        self._shared = DrafterCandidate(own) if own and self._offers else None
        retry_at: dict[DrafterCandidate, float] = {}
        began = time.monotonic()
        while True:
            may_wait = time.monotonic() < began + FOUNDER_SECONDS
            candidate = next_candidate(own, held, self._founders_record(), request.target.shape, may_wait=may_wait)
            if candidate and time.monotonic() < retry_at.get(candidate, 0.0):  # The founder's has failed, or this one.
                candidate = next_candidate(own, held, None, request.target.shape, may_wait=False)
            if candidate and time.monotonic() >= retry_at.get(candidate, 0.0):
                if (error := await self._try(request, candidate, is_quiet=candidate in retry_at)) is None:
                    held = candidate
                elif isinstance(error, _Cancelled):
                    return
                else:
                    retry_at[candidate] = time.monotonic() + RETRY_SECONDS
                if isinstance(error, OutOfCapacity) and candidate == DrafterCandidate(own):  # The node has planned for its own.
                    own = await asyncio.to_thread(drafter_for, request.target) or own
            if sizing and not await self._resize(request, sizing, retry_at):
                sizing = None
            await asyncio.sleep(POLL_SECONDS)

    async def _resize(self, request: DrafterRequest, sizing: SizeWatch, retry_at: dict[DrafterCandidate, float]) -> bool:
        """Give the gateway the size that suits its pipeline. Return False if the owner has cancelled that download."""
        if sizing.smallest.name not in self._ready:  # None drafts yet, or the founder or the swarm has chosen another.
            sizing.held = sizing.smallest
            return True
        wanted = await asyncio.to_thread(sizing.observe, self._records())
        if wanted == sizing.held:
            return True
        candidate = DrafterCandidate(wanted.name)
        if wanted.name not in self._ready and time.monotonic() >= retry_at.get(candidate, 0.0):
            if isinstance(await self._fetch_larger(request, candidate), _Cancelled):
                return False
            retry_at[candidate] = time.monotonic() + RETRY_SECONDS
        if fetched := self._ready.get(wanted.name):
            sizing.held = wanted
            self._events.emit("drafter", state="ready", drafter=fetched.encode())
        return True

    async def _fetch_larger(self, request: DrafterRequest, candidate: DrafterCandidate) -> Exception | None:
        """Add a size to those that are ready. A failure is returned, and is no warning, since the smallest still drafts."""
        try:
            _, fetched, claim = await self._fetch_in_thread(request, candidate)
        except (DsdError, OSError, ImportError) as error:
            log.info("cannot use the larger draft model %s: %s", candidate.title, cause_of(error))
            smallest = next(iter(self._ready.values()))
            self._events.emit("drafter", state="ready", drafter=smallest.encode())  # It ends the report of the download.
            return error
        self._claim.take_over(claim)
        self._ready[candidate.title] = fetched
        await self._note_claim()
        return None

    async def _fetch_named(self, request: DrafterRequest) -> bool:
        """Fetch the drafter that the user named. Return False if it shares too few tokens with the model."""
        is_quiet = False
        while error := await self._try(request, DrafterCandidate(request.choice), is_quiet=is_quiet):
            if isinstance(error, VocabularyMismatch):
                return False
            if isinstance(error, _Cancelled):
                break
            is_quiet = True
            await asyncio.sleep(RETRY_SECONDS)
        return True

    def _founders_record(self) -> PeerRecord | None:
        founder = self._founder()
        return next((record for record in self._records() if record.peer == founder), None)

    async def _try(self, request: DrafterRequest, candidate: DrafterCandidate, *, is_quiet: bool) -> Exception | None:
        """Fetch, announce and offer a drafter. Return the error if that fails, which is reported unless `is_quiet`."""
        error = await self._try_once(request, candidate, is_quiet=is_quiet)
        while isinstance(error, _NotStored):
            await asyncio.sleep(POLL_SECONDS)
            if self._may_download():
                error = await self._try_once(request, candidate, is_quiet=is_quiet)
        return error

    async def _try_once(self, request: DrafterRequest, candidate: DrafterCandidate, *, is_quiet: bool) -> Exception | None:
        shared = self._shared
        self._shared = DrafterCandidate(candidate.name) if self._offers else None
        try:
            model, fetched, claim = await self._fetch_in_thread(request, candidate)
        except (DsdError, OSError, ImportError) as error:
            self._shared = shared if shared and shared.root else None
            if not is_quiet or isinstance(error, _Cancelled):
                cause = cause_of(error)
                self._events.emit("drafter", state="failed", message=f"cannot use {candidate.title}: {cause}")
            return error
        await self._keep(claim)
        self._ready[candidate.title] = fetched
        self.fetched = model
        self._events.emit("drafter", state="ready", drafter=fetched.encode())
        root = await asyncio.shield(asyncio.wrap_future(self._offers.add(model))) if self._offers else ""
        self._shared = DrafterCandidate(candidate.name, root) if root else None
        return None

    async def _fetch_in_thread(
        self, request: DrafterRequest, candidate: DrafterCandidate
    ) -> tuple[Model, FetchedDrafter, FileClaim]:
        cancelled, self.is_fetching = threading.Event(), True
        try:
            return await asyncio.to_thread(self._fetch, request, candidate, cancelled, may_download=self._may_download())
        finally:
            cancelled.set()
            self.is_fetching = False

    def _fetch(
        self, request: DrafterRequest, candidate: DrafterCandidate, cancelled: threading.Event, *, may_download: bool
    ) -> tuple[Model, FetchedDrafter, FileClaim]:
        """Put a drafter's weights on the disk. Runs in a thread, which ends soon after `cancelled` is set."""
        model, name = self._open(candidate)
        root = root_of(model)
        if not can_draft(vocabulary_of(model), vocabulary_of(request.target)):
            raise VocabularyMismatch("it uses different token ids than the model, and shares too few tokens with it")
        runtime, layers = model.runtime("cpu"), range(model.shape.num_layers)
        size = runtime.size(0)
        if candidate.name != request.choice and size.span_bytes(layers) - size.buffers > MAX_DRAFTER_BYTES:
            raise OutOfCapacity(f"it is larger than {MAX_DRAFTER_BYTES / 1e9:g} GB")
        if request.loan and not can_give_way(model):
            raise OutOfCapacity("only a GGUF drafter can give its memory to a long context", "name it with --drafter")
        device = _device_for(model, request)
        if request.memory:  # The gateway would refuse it, and be left with none.
            drafter_cache_bytes(model, model.runtime(device), request.memory)
        if not (may_download or runtime.is_stored(layers)):
            raise _NotStored("it is not on the disk, and a switch on request downloads nothing until the next `dsd use`")
        reported_at = -math.inf
        earlier_cancellation = last_cancellation(self._data_dir)

        def on_progress(loaded: int, total: int) -> None:
            nonlocal reported_at
            if cancelled.is_set():
                raise PeerLost("the drafter is no longer needed")
            if loaded < total and time.monotonic() >= reported_at + PROGRESS_SECONDS:
                if last_cancellation(self._data_dir) != earlier_cancellation:
                    raise _Cancelled("its download was cancelled until the next start")
                reported_at = time.monotonic()
                fields = {"name": candidate.title, "loaded_bytes": loaded, "total_bytes": total}
                self._events.emit("drafter", state="downloading", from_peers=bool(root), **fields)

        claim = runtime.download(layers, on_progress)
        target = request.target.shape.manifest_hash
        return model, FetchedDrafter(name, candidate.title, root, device, target, request.memory, request.loan), claim

    def _open(self, candidate: DrafterCandidate) -> tuple[Model, str]:
        """Return a drafter, and the name under which the gateway finds the same files."""
        if candidate.root:
            if self._is_better_from_hub(candidate):
                with suppress(DsdError):
                    return self._open(DrafterCandidate(candidate.name))
            return self._models.open(candidate.name, candidate.root), candidate.name
        hub = pinnable(candidate.name)
        if local := hub and cached_drafter(hub):
            return find_model(local), local
        model = find_model(candidate.name)
        return model, str(replace(hub, revision=model.revision)) if hub and model.revision else candidate.name

    def _is_better_from_hub(self, candidate: DrafterCandidate) -> bool:
        """Return whether the founder's drafter would have to pass an uplink, which its frames and all other machines share."""
        hub, fetcher = HubName.parse(candidate.name), self._models.peers.fetcher
        if hub is None or "/" not in hub.repository_id or candidate.founder is None:
            return False
        if cache_path(bytes.fromhex(candidate.root)).exists():  # What has come from peers is not fetched again.
            return False
        return not result_of(fetcher.submit(partial(fetcher.is_on_lan, candidate.founder, candidate.root)))


def _own_pick(target: Model, recommended: str) -> str:
    """Return the swarm's recommendation if it names a hub repository, or else the target's automatic drafter, or ""."""
    hub = HubName.parse(recommended)
    return str(hub) if hub and "/" in hub.repository_id else drafter_for(target)


def _device_for(drafter: Model, request: DrafterRequest) -> str:
    """Return the target's device, or "auto" if the drafter's backend calls it otherwise, as with mps and metal."""
    if type(drafter) is not type(request.target):
        try:
            drafter.runtime(request.device)
        except UsageError:
            return AUTO
    return request.device


def _key(request: DrafterRequest | None) -> object:
    if request is None:
        return None
    return request.target.shape, request.choice, request.device, request.memory, request.loan, bool(request.lacking_bytes)
