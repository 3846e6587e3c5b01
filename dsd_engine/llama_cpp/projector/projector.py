"""The client's handle to a projector in a worker process, which starts at an image and ends when it is unloaded."""

import logging
import os
import threading
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import Code, DsdError, PeerLost, TimedOut, UnsoundLibrary, UnsupportedModel, UsageError
from dsd_core.speculation.images import Image
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.process import WorkerProcess, preferred_library
from dsd_engine.llama_cpp.ipc.replies import ImageChunks
from dsd_engine.llama_cpp.model import GgufModel, write_vocabulary
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.projector.gpu_place import GpuPlace
from dsd_engine.model.cpu_cores import default_threads, fixed_threads
from dsd_engine.model.loading_bar import loading_bar
from dsd_engine.model.projector import DEFAULT_MAX_TOKENS, ImageChunk
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.gguf.cuts import Cut, Piece
from dsd_engine.weights.gguf.format import encode
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.projector_file import LONGEST_EDGE, TokenLimits
from dsd_engine.weights.gguf.weights import Weights

log = logging.getLogger(__name__)

MAX_DEFAULT_IMAGE_BYTES = 16 << 20
"""The most bytes of an image's 16-bit rows by default, which take 13 seconds on an uplink of 10 Mbit/s."""
ENCODE_SECONDS = 3600.0
"""The time limit for one tile. A large encoder takes minutes on a laptop's CPU."""
MAX_RECLAIMS = 3
"""How often a KV cache may take the GPU from one call before the CPU does it."""
ROW_BREAK = "v.token_embd.img_break"
"""The embedding that Pixtral puts between an image's rows of patches."""
OVERVIEW_TAGS = 2
"""The number of tokens that open SmolVLM's overview of an image: <fake_token_around_image><global-img>."""
FEWER_TOKENS = "lower --image-max-tokens, as a flag or in config.toml"


class GgufProjector:
    """Implements `Projector` with llama.cpp's mtmd. It runs where `GpuPlace` says, and on the CPU once a GPU has failed."""

    def __init__(self, model: GgufModel, open_weights: Callable[[], Weights], max_tokens: int | None = None) -> None:
        """Create the handle. `open_weights` is called at the first image, and may download the file."""
        hyperparameters = model.cutter.model
        self.width = hyperparameters.number("embedding_length") * (1 + hyperparameters.number("n_deepstack_layers", 0))
        self.max_tokens = max_tokens or min(DEFAULT_MAX_TOKENS, MAX_DEFAULT_IMAGE_BYTES // (2 * self.width))
        self.path: Path | None = None
        self.limits: TokenLimits | None = None
        """The file that llama.cpp loads and its settings, from the first `load` on."""
        self.download: tuple[int, int] | None = None
        self.slowness = ""
        self._model = model
        self._open_weights = open_weights
        self._request: dict[str, Any] = {}
        """The fields of the request that loads the projector, once its file is on this machine."""
        self._identity = ""
        self._gpu_failure = ""
        """The error after which the GPU is no longer used."""
        self._has_warned = False
        self._is_on_gpu = False
        self._place = GpuPlace()
        self._worker: WorkerProcess | None = None
        self._pixels = np.empty((0, 0, 3), np.uint8)
        """The latest image. A new worker must split it again before it can encode a tile."""
        self._row_break: NDArray[np.float32] | None = None
        self._single_tile_edge = 0
        """The longest side in pixels of an image that is shown as its overview alone."""
        self._skipped_chunks = 0
        """The number of the latest image's chunks that are left out before its overview's tags."""
        self._leases = ExitStack()
        self._state = threading.Lock()
        self._is_closed = self._is_interrupted = False
        self._may_download = True

    def load(self) -> str:
        if not self._identity:
            weights = self._open_weights()
            limits = self.limits = TokenLimits.of(weights.header, self.max_tokens)
            self.path = self._local_file(weights, limits.longest_edge)
            self._request = {
                "name": str(weights.file),
                "path": str(self.path),
                "vocabulary": str(write_vocabulary(self._model.weights)),
                "min_tokens": limits.min_tokens,
                "max_tokens": limits.max_tokens,
                "threads": fixed_threads() or default_threads(),
            }
            if weights.tensors.get(ROW_BREAK) and weights.tensors[ROW_BREAK].nbytes == 4 * self.width:
                local = Weights.of([LocalFile.open(self.path)])  # Peers send no samples of a projector.
                self._row_break = np.frombuffer(local.sample(ROW_BREAK, 4 * self.width), "<f4")
            edge = weights.header.value("clip.vision.image_size")
            if weights.header.value("clip.projector_type") == "idefics3" and isinstance(edge, int):
                self._single_tile_edge = edge
            self._identity = f"{weights.source_hash} {limits}"
        self._with_worker(lambda worker, is_new: None)
        return self._identity

    def split(self, pixels: NDArray[np.uint8]) -> list[ImageChunk]:
        self._pixels = pixels
        reply: Message = self._with_worker(lambda worker, is_new: worker.ask("split image", pixels))
        chunks = [tuple(each) if isinstance(each, list) else Image(0, **each) for each in ImageChunks(**reply.fields).chunks]
        if any(token < 0 for chunk in chunks if isinstance(chunk, tuple) for token in chunk):
            cause = "the vocabulary lacks its image tags"
            raise UnsupportedModel(f"{self._request['name']} is a projector for another model ({cause})", "name this model's")
        self._skipped_chunks = 0
        if max(pixels.shape[:2]) <= self._single_tile_edge and len(chunks) > 3 and isinstance(tags := chunks[-3], tuple):
            # llama.cpp enlarges every image into tiles, which add nothing to the overview of so small a one.
            self._skipped_chunks = len(chunks) - 3
            return [tags[-OVERVIEW_TAGS:], *chunks[-2:]]
        return chunks

    def encode(self, index: int) -> NDArray[np.float32]:
        def encode_tile(worker: WorkerProcess, is_new: bool) -> Message:
            if is_new:
                worker.ask("split image", self._pixels)
            return worker.ask("encode tile", index=self._skipped_chunks + index, patience=ENCODE_SECONDS)

        embeddings: NDArray[np.float32] = self._with_worker(encode_tile).arrays[0]
        if self._row_break is not None and np.isfinite(embeddings[0]).all():
            # llama.cpp adds Pixtral's row breaks to uninitialised memory times zero. A real NaN would spread to all rows.
            embeddings[np.isnan(embeddings).any(axis=1)] = self._row_break
        return embeddings

    def allow_download(self, is_allowed: bool) -> None:
        self._may_download = is_allowed

    def interrupt(self) -> None:
        with self._state:
            self._is_interrupted, worker = True, self._worker
        if worker is not None:
            worker.end("nobody waits for its image")

    def unload(self) -> None:
        self._stop()
        self._is_interrupted = False

    def close(self) -> None:
        with self._state:
            self._is_closed = True
        self._stop()
        self._leases.close()

    def _with_worker(self, work: Callable[[WorkerProcess, bool], Any]) -> Any:
        """Call `work` with a worker and whether that is new. After a crash or a failure of the GPU, try once more."""
        may_retry, reclaims = True, 0
        while True:
            try:
                if (worker := self._worker) is not None:
                    return work(worker, False)
                return work(self._start(may_use_gpu=not self._gpu_failure and reclaims < MAX_RECLAIMS), True)
            except (UsageError, UnsoundLibrary):
                raise
            except DsdError as error:
                self._stop()
                self._require_open()
                if error.code == Code.MEMORY_RECLAIMED:
                    reclaims += 1
                    continue
                cause = error.cause
                if may_retry and self._is_on_gpu:
                    log.warning("the projector failed on the GPU (%s); using the CPU", cause)
                    self._gpu_failure = cause
                elif not isinstance(error, PeerLost | TimedOut):
                    raise
                elif not may_retry or isinstance(error, TimedOut):
                    raise DsdError(f"the image encoder failed: {cause}", "free memory", "lower --image-max-tokens") from None
                may_retry = False

    def _start(self, *, may_use_gpu: bool) -> WorkerProcess:
        """Start a worker and load the projector, with the best of the installed libraries whose mtmd is usable."""
        candidates = library.candidates()
        *others, last = dict.fromkeys((preferred_library(candidates), *candidates))
        for path in others:
            try:
                return self._start_with(path, may_use_gpu=may_use_gpu)
            except (UnsoundLibrary, UsageError) as error:
                log.debug("%s", error)
        return self._start_with(last, may_use_gpu=may_use_gpu)

    def _start_with(self, path: Path, *, may_use_gpu: bool) -> WorkerProcess:
        try:
            worker = self._spawn(path)
            has_gpu = len(worker.devices("cpu")) > 1
            self._is_on_gpu = may_use_gpu and has_gpu
            place = self._place.find(worker, os.path.getsize(self._request["path"])) if self._is_on_gpu else None
            if self._is_on_gpu and place is None:
                self._stop()  # Its query has left a driver context on the GPU.
                self._is_on_gpu, worker = False, self._spawn(path)
            gpu = place.gpu if place else None
            holds_weights = place is not None and place.holds_weights
            worker.ask("projector", gpu=gpu.index if gpu else None, holds_weights=holds_weights, **self._request)
        except BaseException:
            self._stop()
            raise
        log.info("encoding images on %s with %s", gpu.name if gpu else "cpu", self._request["name"])
        self.slowness = "" if gpu else self._why_on_cpu(has_gpu=has_gpu, may_use_gpu=may_use_gpu)
        if has_gpu and self.slowness and not (self._has_warned or self._gpu_failure):
            self._has_warned = True
            log.warning("%s", self.slowness)
        return worker

    def _why_on_cpu(self, *, has_gpu: bool, may_use_gpu: bool) -> str:
        remedy = FEWER_TOKENS
        if not has_gpu:
            cause = "llama.cpp has no GPU on this machine"
        elif self._gpu_failure:
            cause = "the projector has failed on the GPU"
        elif not may_use_gpu:
            cause = "a growing KV cache keeps taking the GPU"
        else:
            cause = self._place.describe_shortage()
            if self._place.missing_bytes:
                remedy += ", or leave it that much with a lower --memory"
        return f"{cause}, so the CPU encodes images, which can take minutes; {remedy}"

    def _spawn(self, path: Path) -> WorkerProcess:
        worker = WorkerProcess.start(path)
        with self._state:
            self._worker = worker
            self._require_open()
        return worker

    def _stop(self) -> None:
        with self._state:
            worker, self._worker = self._worker, None
        if worker is not None:
            worker.close()
        self._place.release()

    def _require_open(self) -> None:
        if self._is_closed:
            raise UsageError("the client was closed while it read an image", "open it again")
        if self._is_interrupted:
            raise DsdError("the encoding of an image was interrupted", "send it again")

    def _local_file(self, weights: Weights, longest_edge: int | None) -> Path:
        """Return the projector as a file that llama.cpp can load. Downloads, conversions and changed copies are cached."""
        if isinstance(weights.file, LocalFile) and longest_edge is None:
            weights.require_intact()
            return weights.file.path
        metadata = {key: value for key, value in weights.header.metadata.items() if key != "general.alignment"}
        metadata |= {LONGEST_EDGE: encode(longest_edge)} if longest_edge else {}
        cut = Cut(metadata, {name: Piece(tensor.type, tensor.shape, name) for name, tensor in weights.tensors.items()}, "", "")
        directory = span_files.root() / f"projector-edge{longest_edge or 0}"  # There it is evicted once it is unused.
        log.info("loading the projector of %s (%d MB)", self._model.name, cut.weight_bytes // 10**6)
        with loading_bar("the projector") as advance:

            def progress(loaded: int, total: int) -> None:
                self._require_open()
                if loaded < total and not self._may_download:
                    raise DsdError("the download of the image encoder was cancelled", "send the image again")
                advance(loaded, total)
                self.download = (loaded, total) if loaded < total else None

            try:
                path, lease = span_files.provide(directory, range(0), cut, weights, progress, "the projector")
            finally:
                self.download = None
        self._leases.callback(lease.close)
        return path
