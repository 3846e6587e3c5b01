"""The parent's handle to a vocabulary's tokenizer workers, which start on demand and are restarted after a crash."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

from dsd_core.errors import ErrorText, ModelNotFound, PeerLost, UsageError
from dsd_engine.llama_cpp.ipc.byte_strings import pack
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.process import WorkerProcess

MAX_SHARED_BYTES = 32 << 10
"""The longest text for the shared worker, in bytes. It keeps other texts waiting for some tens of milliseconds at most."""


class VocabularyProcess:
    """A thread-safe handle to tokenizer worker processes.

    Short texts take turns on one worker. llama.cpp cannot be interrupted, so each long text gets a worker to itself, and one
    of those is kept for the next long text.
    """

    def __init__(self, path: Path, keys: list[str]) -> None:
        """Store the GGUF path and the metadata keys to read. The shared worker starts when `load` is called."""
        self._path = path
        self._keys = keys
        self._worker: WorkerProcess | None = None
        self._spare: WorkerProcess | None = None
        self._running: set[WorkerProcess] = set()
        """The workers that have been started since the last `close`, and not been stopped."""
        self._state = threading.Lock()
        self._turn = threading.Lock()
        self._next_in_line = threading.Lock()

    def load(self) -> Message:
        """Start the shared worker and return the reply of `LoadedVocabulary.load`.

        Raises ModelNotFound if the vocabulary is unusable or crashes llama.cpp.
        """
        self._worker, loaded = self._start()
        return loaded

    def tokenize(self, texts: Sequence[str], *, add_special: bool, parse_special: bool) -> list[list[int]]:
        """Tokenize one or more texts in one call to a worker.

        Raises UsageError if a text crashes llama.cpp, and PeerLost if `close` interrupts it.
        """
        ends, content = pack([text.encode() for text in texts])
        may_retry = True
        while True:
            with self._shared_worker() if content.size <= MAX_SHARED_BYTES else self._own_worker() as worker:
                try:
                    reply = worker.ask("tokenize", ends, content, add_special=add_special, parse_special=parse_special)
                except PeerLost as error:
                    if worker not in self._running:
                        raise PeerLost("the tokenizer was closed while it read the text", "open the client again") from None
                    if not may_retry:
                        raise _untokenizable(error) from error
                    may_retry = False  # The worker may have died earlier, for example out of memory.
                    continue
            stops, tokens = reply.arrays
            return [tokens[start:stop].tolist() for start, stop in pairwise([0, *stops.tolist()])]

    def close(self) -> None:
        """Kill all workers, even during a request. A later `tokenize` starts a new one."""
        with self._state:
            workers, self._running = self._running, set()
        for worker in workers:
            worker.close()

    @contextmanager
    def _shared_worker(self) -> Iterator[WorkerProcess]:
        # Locks are not fair: without the outer one, a thread with many texts would retake the turn before a waiter wakes up.
        with self._next_in_line:
            self._turn.acquire()
        try:
            self._worker = self._alive(self._worker)
            yield self._worker
        finally:
            self._turn.release()

    @contextmanager
    def _own_worker(self) -> Iterator[WorkerProcess]:
        with self._state:
            spare, self._spare = self._spare, None
        worker = self._alive(spare)
        try:
            yield worker
        finally:
            with self._state:
                surplus, self._spare = self._spare, worker
            self._stop(surplus)

    def _alive(self, worker: WorkerProcess | None) -> WorkerProcess:
        """Return `worker` if it still runs, or else a new one."""
        if worker is not None and worker in self._running and not worker.ended:
            return worker
        self._stop(worker)
        return self._start()[0]

    def _start(self) -> tuple[WorkerProcess, Message]:
        worker = WorkerProcess.start()
        with self._state:
            self._running.add(worker)
        try:
            return worker, worker.ask("vocabulary", path=str(self._path), keys=self._keys)
        except BaseException as error:
            self._stop(worker)
            if isinstance(error, PeerLost):
                message = ErrorText(f"{self._path} has no usable tokenizer ({error.cause})", "take another file of the model")
                raise ModelNotFound(message) from error
            raise

    def _stop(self, worker: WorkerProcess | None) -> None:
        if worker is not None:
            with self._state:
                self._running.discard(worker)
            worker.close()


def _untokenizable(crash: PeerLost) -> UsageError:
    return UsageError(f"the text cannot be turned into tokens ({crash.cause})", "shorten it or leave out long runs")
