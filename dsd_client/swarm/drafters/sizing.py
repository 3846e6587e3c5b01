"""Gives a client without a node the size of draft model that suits its pipeline. Under `dsd up`, the node does that.

A model that is on the disk is loaded when the client opens. Any other is downloaded and loaded while the present one drafts.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.drafters.draft_cache import DraftCacheSource
from dsd_client.swarm.drafters.stored import stored_drafter
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints
from dsd_client.swarm.peers.pipeline_costs import WITH_DRAFT_MODEL, round_of
from dsd_client.swarm.peers.stage import CPU_SALT, Stage
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.errors import DsdError, PeerLost, cause_of
from dsd_core.network.cpu_tag import gpu_tags
from dsd_core.planning.drafter_choice import DraftModel, choose_draft_model
from dsd_core.planning.memory.hardware import GPU_BYTES_PER_SECOND, UNIFIED_BYTES_PER_SECOND
from dsd_engine.drafters.local import DraftModelSource, load_drafter
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.loader.drafter_cache import cached_drafter
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.weights.hub.names import HubName

log = logging.getLogger(__name__)

CONFIRMING_PROBES = 3
"""The further probes of each stage before a change. The fastest counts, so a late answer is not taken for distance."""
PROBE_SECONDS = 3.0
"""How long a choice waits for the stages. A pipeline across the globe answers all probes in half of that."""
REVIEW_SECONDS = 60.0
"""The least time between two choices, each of which may probe the stages and start a process."""
RETRY_SECONDS = 600.0
"""The pause after a failed download or load. The hub, the network or the memory may be back by then."""


class DrafterSizing:
    """Chooses among the sizes of `family`, which begins with the smallest. Its methods are called on the event loop."""

    def __init__(
        self, family: Sequence[DraftModel], target: TargetModel, swarm: Swarm, thread: ComputeThread, *, may_download: bool
    ) -> None:
        self._family = family
        self._target = target
        self._swarm = swarm
        self._thread = thread
        self._may_download = may_download
        self._sessions = 0
        self._idle = asyncio.Event()
        self._idle.set()
        self._is_due = asyncio.Event()
        """The event is set at the start and after each session. An idle client sends no probes."""
        self._is_due.set()

    async def stored_choice(self) -> str:
        """Return the name of a larger model that suits the pipeline and is on the disk, or ""."""
        smallest = self._family[0]
        chosen = await self._choose(smallest, may_download=False)
        return "" if chosen == smallest else chosen.name

    @contextmanager
    def session(self) -> Iterator[None]:
        """Keep the present draft model loaded during the block."""
        self._sessions += 1
        self._idle.clear()
        try:
            yield
        finally:
            self._sessions -= 1
            self._is_due.set()
            if not self._sessions:
                self._idle.set()

    async def run(self, source: DraftCacheSource, on_change: Callable[[], None]) -> None:
        """Keep the model that suits the pipeline in `source`, until cancelled. It ends if that has no model of the family."""
        by_name = {model.name: model for model in self._family}
        while isinstance(loaded := source.beside, DraftModelSource) and (held := by_name.get(loaded.name)):
            await self._is_due.wait()
            self._is_due.clear()
            chosen = await self._choose(held, may_download=self._may_download)
            if chosen != held:
                try:
                    source.beside = await self._load(chosen)
                except (DsdError, OSError, ImportError) as error:
                    log.info("cannot draft with %s (%s); continuing with %s", chosen.name, cause_of(error), held.name)
                    await asyncio.sleep(RETRY_SECONDS)
                    continue
                on_change()
                await self._unload_when_idle(loaded)
            await asyncio.sleep(REVIEW_SECONDS)

    async def _choose(self, held: DraftModel, *, may_download: bool) -> DraftModel:
        """Return the model for the present pipeline, or `held` if there is none."""
        with suppress(DsdError, TimeoutError):  # The next request reports what the swarm lacks.
            async with asyncio.timeout(PROBE_SECONDS):
                stages = await self._swarm.pipeline(self._target.shape, RouteConstraints(decoding=WITH_DRAFT_MODEL))
            # Asking for the devices starts a process, so a usual GPU with ample memory first tells whether that could matter.
            hoped_for = choose_draft_model(self._family, round_of(stages), GPU_BYTES_PER_SECOND, held=held)
            if hoped_for == held:
                return held
            if not may_download and await asyncio.to_thread(_on_disk, hoped_for) is None:
                return held
            async with asyncio.timeout(PROBE_SECONDS):
                confirmed = round_of(await self._swarm.remeasure(stages, CONFIRMING_PROBES))
            bytes_per_second, free_bytes = await asyncio.to_thread(_drafting_device, stages)
            return choose_draft_model(self._family, confirmed, bytes_per_second, free_bytes, held)
        return held

    async def _load(self, model: DraftModel) -> DraftModelSource:
        target = self._target
        local = await asyncio.to_thread(_on_disk, model) or await _download(model)
        load = partial(load_drafter, local, target.tokenizer, target.shape.vocab_size, self._thread, auto_name=model.name)
        loading = asyncio.create_task(asyncio.to_thread(load))
        try:
            return _draft_model(await asyncio.shield(loading))
        except asyncio.CancelledError:  # A load cannot be interrupted, and its worker must not outlive the client.
            with suppress(DsdError, OSError, ImportError):
                await asyncio.to_thread(_draft_model(await loading).close)
            raise

    async def _unload_when_idle(self, replaced: DraftModelSource) -> None:
        try:
            await self._idle.wait()
        finally:
            await asyncio.to_thread(replaced.close)


def _drafting_device(stages: Sequence[Stage]) -> tuple[float | None, float]:
    """Return the bytes per second and the spare bytes of the GPU that a draft model would take. Raises DsdError.

    The speed is None without a GPU. One that serves a stage has nothing spare, since a KV cache is allocated as it grows.
    """
    if not (gpus := MachineMemory.probe("auto").hardware().gpus):
        return None, 0
    gpu = gpus[0]
    tags = set(gpu_tags(CPU_SALT, gpu.name))
    serves_stage = any(tags.intersection(stage.description.gpu_tags) for stage in stages)
    speed = gpu.bytes_per_second if gpu.dedicated is None else UNIFIED_BYTES_PER_SECOND  # A client times no device.
    return speed, 0 if serves_stage else gpu.budget


def _draft_model(source: object) -> DraftModelSource:
    assert isinstance(source, DraftModelSource)
    return source


def _hub_name(model: DraftModel) -> HubName:
    name = HubName.parse(model.name)
    assert name is not None, "all known draft models are on the hub"
    return name


def _on_disk(model: DraftModel) -> str | None:
    name = _hub_name(model)
    return stored_drafter(name) or cached_drafter(name)


async def _download(model: DraftModel) -> str:
    """Download a model, and return its local name. If this is cancelled, the transfer stops, and the next one resumes it."""
    from dsd_engine.loader.drafter_download import download_drafter  # The hub's client takes 0.2 s to import.

    cancelled = threading.Event()

    def on_progress(loaded: int, total: int) -> None:
        if cancelled.is_set():
            raise PeerLost("the drafter is no longer needed")

    try:
        return await asyncio.to_thread(download_drafter, _hub_name(model), on_progress)
    finally:
        cancelled.set()
