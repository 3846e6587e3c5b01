"""The parent's handle to an embedding or reranking model in a worker. `worker/embeddings/server.py` describes the requests."""

import logging
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import DsdError, InvalidWeights, PeerLost, TimedOut
from dsd_engine.llama_cpp.embeddings.source import ModelSource, provide
from dsd_engine.llama_cpp.ipc.encoder import ENVIRONMENT
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native import library
from dsd_engine.model.loading_bar import loading_bar
from dsd_engine.weights.gguf.embedding_file import EmbeddingShape as EmbeddingShape

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Input:
    """A tokenized text, or a query with a document."""

    tokens: NDArray[np.int32]
    first_length: int
    """The number of tokens of the first token type."""
    full_length: int
    """The number of tokens before truncation."""


class Encoder:
    """One model, whose worker starts at the first call and again after a crash. Calls block, and must not overlap."""

    def __init__(self, source: ModelSource) -> None:
        self.source = source
        self._shape: EmbeddingShape | None = None
        self._path = ""
        self._worker: WorkerProcess | None = None
        self._leases = ExitStack()
        self._state = threading.Lock()
        self._is_closed = False

    @property
    def is_loaded(self) -> bool:
        return self._worker is not None

    def shape(self) -> EmbeddingShape:
        """Return the model's shape, after any download and conversion. Raises what `provide` raises."""
        if self._shape is None:
            library.find()  # Without llama.cpp, a download would be wasted.
            with loading_bar(self.source.name) as advance:

                def progress(loaded: int, total: int) -> None:
                    self._require_open()
                    advance(loaded, total)

                file = provide(self.source, progress)
            with self._state:
                if file.lease is not None:
                    self._leases.callback(file.lease.close)
                if self._is_closed:
                    self._leases.close()
            self._path, self._shape = str(file.path), file.shape
        return self._shape

    def tokenize(self, texts: Sequence[str], query: str | None, limit: int, max_text_tokens: int | None) -> list[Input]:
        """Return the input for each text, paired with `query` for a reranker, and truncated to `limit` tokens."""
        reply = self._ask("encoder tokenize", texts=texts, query=query, limit=limit, max_text_tokens=max_text_tokens)
        tokens, lengths = reply.arrays
        parts = np.split(tokens, np.cumsum(lengths[:-1, 0]))
        return [Input(part, first, full) for part, (_, first, full) in zip(parts, lengths.tolist(), strict=True)]

    def compute(self, inputs: Sequence[Input]) -> NDArray[np.float32]:
        """Run one pass. Return unnormalised vectors [inputs, width], or a reranker's logits [inputs, 1]."""
        lengths = np.array([(len(each.tokens), each.first_length) for each in inputs], np.int32)
        reply = self._ask("encoder compute", np.concatenate([each.tokens for each in inputs]), lengths)
        outputs: NDArray[np.float32] = reply.arrays[0]
        if not np.isfinite(outputs).all():
            raise InvalidWeights(f"{self.source.name} has computed values that are not finite", "take another file of it")
        return outputs

    def close(self) -> None:
        """End the worker, even during a call, and release the model's file."""
        with self._state:
            self._is_closed = True
            self._leases.close()
        self._stop()

    def _ask(self, kind: str, *arrays: NDArray[Any], **fields: Any) -> Message:
        try:
            worker = self._worker
            if worker is None or worker.ended:
                worker = self._start()
            return worker.ask(kind, *arrays, **fields)
        except (PeerLost, TimedOut) as error:
            self._stop()
            self._require_open()
            raise DsdError(f"{self.source.name} has failed: {error.cause}", "free memory, or use another model") from None

    def _start(self) -> WorkerProcess:
        self._stop()
        self._require_open()
        self.shape()
        worker = WorkerProcess.start(environment=ENVIRONMENT)
        try:
            with self._state:
                self._require_open()
                self._worker = worker
            worker.ask("encoder load", path=self._path, name=self.source.name)
        except BaseException:
            self._worker = None
            worker.close()
            raise
        log.info("loaded %s on the CPU", self.source.name)
        return worker

    def _stop(self) -> None:
        with self._state:
            worker, self._worker = self._worker, None
        if worker is not None:
            worker.close()

    def _require_open(self) -> None:
        if self._is_closed:
            raise PeerLost(f"{self.source.name} was closed during the request", "ask again")
