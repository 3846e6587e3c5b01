"""The parent's handle to a tokenizer worker process, which is restarted after a crash."""

import threading
from pathlib import Path

import numpy as np

from dsd_core.backends.llama_cpp.messages import Message
from dsd_core.backends.llama_cpp.process import WorkerProcess
from dsd_core.errors import ModelNotFound, PeerLost, UsageError


class VocabularyProcess:
    """A thread-safe handle to a tokenizer worker process. Requests run one at a time."""

    def __init__(self, path: Path, keys: list[str]) -> None:
        """Store the GGUF path and the metadata keys to read. The worker starts when `load` is called."""
        self._path = path
        self._keys = keys
        self._worker: WorkerProcess | None = None
        self._lock = threading.Lock()
        self._closed = False

    def load(self) -> Message:
        """Start the worker and return the reply of `LoadedVocabulary.load`.

        Raises ModelNotFound if the vocabulary is unusable or crashes llama.cpp.
        """
        worker = WorkerProcess.start()
        try:
            loaded = worker.ask("vocabulary", path=str(self._path), keys=self._keys)
        except BaseException as error:
            worker.close()
            if isinstance(error, PeerLost):
                message = f"{self._path} has no usable tokenizer ({_cause_of(error)}); take another file of the model"
                raise ModelNotFound(message) from error
            raise
        self._worker = worker
        return loaded

    def tokenize(self, text: str, *, add_special: bool, parse_special: bool) -> list[int]:
        """Tokenize text in the worker, restarting it once if needed. Raises UsageError if the text crashes llama.cpp."""
        content = np.frombuffer(text.encode(), np.uint8)

        def ask() -> list[int]:
            assert self._worker, "not loaded"
            reply = self._worker.ask("tokenize", content, add_special=add_special, parse_special=parse_special)
            tokens: list[int] = reply.arrays[0].tolist()
            return tokens

        with self._lock:
            try:
                return ask()
            except PeerLost:  # the worker may have died earlier, for example out of memory
                self._restart()
            try:
                return ask()
            except PeerLost as error:
                message = f"the text cannot be turned into tokens ({_cause_of(error)}); shorten it or leave out long runs"
                raise UsageError(message) from error

    def close(self) -> None:
        """Kill the worker, even during a request. Closing twice is harmless."""
        self._closed = True
        if self._worker:
            self._worker.close()

    def _restart(self) -> None:
        if self._worker:
            self._worker.close()
        if not self._closed:
            self.load()


def _cause_of(error: PeerLost) -> str:
    """Return the cause in a worker's error message without the advice, which applies only to nodes."""
    return str(error).rpartition("; ")[0]
