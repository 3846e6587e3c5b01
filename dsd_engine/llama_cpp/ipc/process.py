"""The parent's handle to a llama.cpp worker process (`worker/`). It sends one request at a time and survives crashes."""

import re
import signal
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, cast

from numpy.typing import NDArray

from dsd_core.errors import Code, DsdError, PeerLost, TimedOut
from dsd_core.system import piped_process
from dsd_engine.llama_cpp.ipc.messages import PARTIAL, Message, RequestHandler, copy_of, error_of, read, write
from dsd_engine.llama_cpp.ipc.replies import Devices, Ready
from dsd_engine.llama_cpp.ipc.watchdog import Watchdog
from dsd_engine.llama_cpp.ipc.worker_warnings import WARNING_MARK, log_warning
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.devices import CPU, Device
from dsd_engine.llama_cpp.native.other_processes import METAL_RESIDENCY
from dsd_engine.model.load_attempt import end_if_abandoned
from dsd_engine.weights.gguf.quirks import NO_QUIRKS, Quirks

WORKER_MODULE = "dsd_engine.llama_cpp.worker"
WORKER_TIMEOUT_SECONDS = 600.0
"""The default timeout of a worker request in seconds, sized for a frame of the largest models on the slowest machines."""
PASS_GRACE_SECONDS, PASS_SLOWDOWN = 120.0, 20.0
"""A pass has hung after this long, plus this multiple of its predicted time. It may have to read evicted weights from the disk,
or be far deeper in a conversation than the passes before it."""

SPIN_VARIABLE, SPIN = "GOMP_SPINCOUNT", "100000"
"""The default OpenMP spin count: how many iterations an idle thread busy-waits before it sleeps.

With fewer, threads sleep in the middle of a frame that follows a pause; with more, they take CPU time from other programs. A
client's drafter uses this value, which lies between the two for nodes.
"""

SPIN_SHARED = "10000"
"""The OpenMP spin count for nodes on loopback, which share cores with each other's event loops and with the client."""

SPIN_ALONE = "1000000"
"""The OpenMP spin count for nodes that are not on loopback.

Their threads stay awake between frames, unless another worker also computes (`worker/cpu_turns.py`). After a 40 ms pause, ten
layers of SmolLM2 took 15.4 ms per token at 10,000, 9.8 ms at 100,000 and 5.6 ms at 1,000,000.
"""

HUGE_PAGES = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
"""Makes glibc ask for transparent huge pages, which many Linux distributions give only on request. A CPU's pass reads every
page of the weights: on one core, it got 3 % faster for SmolLM2-1.7B, and 18 % for SmolLM2-135M."""

BUILD_DIRECTORY = re.compile(r"^(/|[A-Za-z]:[/\\])\S*[/\\]")
"""The directory with which llama.cpp's assertion messages begin."""
FIRST_NTSTATUS_ERROR = 0xC000_0000
"""Windows reports a crash as an exit code from here on, which is looked up in hexadecimal."""

Sequel = Callable[[], Message]
"""Returns the second message of a request. It is called while the worker already works on the first."""
OwnHandler = Callable[[Iterator[Message]], RequestHandler]
"""Makes a handler in a worker that hosts a span itself (`worker/draft_server.py`), given the sequels to come."""


class PassTimeout:
    """Derives the timeout of a forward pass from those before it, so that a hung worker is replaced while its clients wait."""

    def __init__(self) -> None:
        self._latest: dict[int, tuple[int, float]] = {}
        """The rows and the seconds of the latest pass of each order of magnitude."""

    def seconds(self, rows: int) -> float:
        """Return the timeout. A row never takes longer in a large pass than in a small one."""
        if not (rows and self._latest):  # A pass without rows moves KV cells.
            return WORKER_TIMEOUT_SECONDS
        size = rows.bit_length()
        measured_rows, seconds = self._latest.get(size) or self._latest[min(self._latest, key=lambda each: abs(each - size))]
        return min(PASS_GRACE_SECONDS + PASS_SLOWDOWN * seconds * max(1.0, rows / measured_rows), WORKER_TIMEOUT_SECONDS)

    def record(self, rows: int, seconds: float) -> None:
        if rows:
            self._latest[rows.bit_length()] = rows, seconds


class WorkerProcess:
    """A thread-safe handle to a llama.cpp worker process. Requests run one at a time."""

    def __init__(self, path: Path, environment: Mapping[str, str] = {}) -> None:
        """Spawn the worker without waiting for it to be ready. Callers should use `start`."""
        self.quirks = NO_QUIRKS
        """The quirks of the loaded llama.cpp release."""
        self.build = ""
        """The name of the loaded llama.cpp build, for display."""
        defaults = {SPIN_VARIABLE: SPIN, "GGML_NO_BACKTRACE": "1", **METAL_RESIDENCY, **HUGE_PAGES, **environment}
        self._process = piped_process.spawn(WORKER_MODULE, str(path), stderr=subprocess.PIPE, defaults=defaults)
        self._requests, self._replies = cast(BinaryIO, self._process.stdin), cast(BinaryIO, self._process.stdout)
        self._watchdog = Watchdog(self._process.kill)
        self._lock = threading.Lock()
        self._is_followed = False
        """Whether the latest reply was PARTIAL, so that the lock is still held."""
        self._end_code: Code | None = None
        self._stderr_tail: deque[str] = deque(maxlen=8)
        self._listener = threading.Thread(target=self._read_stderr, name="llama.cpp stderr", daemon=True)
        self._listener.start()

    @classmethod
    def start(
        cls, path: Path | None = None, environment: Mapping[str, str] = {}, own_handler: OwnHandler | None = None
    ) -> "WorkerProcess":
        """Start a worker, or use `own_handler` in this process. Raises UsageError if llama.cpp is missing or unsupported."""
        if own_handler is not None:
            return _OwnProcess(own_handler)
        process = cls(path or preferred_library(library.candidates()), environment)
        try:
            end_if_abandoned(process.close)
            process._take_ready(process._exchange(None, WORKER_TIMEOUT_SECONDS))
        except BaseException:
            process.close()
            raise
        return process

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def ended(self) -> bool:
        return self._process.poll() is not None

    def ask(
        self, kind: str, *arrays: NDArray[Any], patience: float | None = None, sequel: Sequel | None = None, **fields: Any
    ) -> Message:
        """Send a request and return the reply, waiting up to `patience` seconds (default: `WORKER_TIMEOUT_SECONDS`).

        Re-raises the worker's DsdError. Raises PeerLost if the worker exits, and TimedOut if it does not reply. After a PARTIAL
        reply, the caller must `follow` the request to its end, and all other requests wait.
        """
        request, patience = Message(kind, fields, arrays), WORKER_TIMEOUT_SECONDS if patience is None else patience
        self._lock.acquire()
        self._patience = patience
        return self._continue(request, patience, sequel)

    def devices(self, wanted: str) -> list[Device]:
        """List the library's devices. Only those that `wanted`, a `--device` value, may select are asked for their memory."""
        return [Device(*row) for row in Devices(**self.ask("devices", wanted=wanted).fields).devices]

    def follow(self, answer: Message | None) -> Message:
        """Send what a PARTIAL reply has asked for, if anything, and return the next reply. It waits and raises as `ask` did."""
        return self._continue(answer, self._patience)

    def abandon(self) -> None:
        """End a worker whose request cannot be followed to its end."""
        if self._is_followed:
            self.end("its request could not be completed")
            self._is_followed = False
            self._lock.release()

    def end(self, reason: str, code: Code | None = None) -> None:
        """Kill the worker from any thread, and wait for its end. Its caller gets PeerLost with `reason`.

        A GPU's driver may free its memory a moment later.
        """
        self._stderr_tail.append(reason)
        self._end_code = code
        self._process.kill()
        self._process.wait()

    def close(self) -> None:
        """Kill the worker, even during a request. Closing twice is harmless."""
        piped_process.kill(self._process)
        self._listener.join(timeout=1)  # A helper process of a GPU driver may have inherited stderr, and keep it open.

    def _continue(self, message: Message | None, patience: float, sequel: Sequel | None = None) -> Message:
        """Exchange messages while holding the lock, and release it unless the request goes on."""
        reply = None
        try:
            reply = self._exchange(message, patience, sequel)
            return reply
        finally:
            self._is_followed = reply is not None and reply.kind == PARTIAL
            if not self._is_followed:
                self._lock.release()

    def _exchange(self, request: Message | None, patience: float, sequel: Sequel | None = None) -> Message:
        """Send the request, if any, and return the next reply. After `patience` seconds, kill the worker and raise TimedOut."""
        self._send(request, patience)
        if sequel is not None:
            try:
                rest = sequel()
            except BaseException:  # The worker would take the next request for the rest of this one.
                self.end("its request could not be completed")
                raise
            self._send(rest, patience)
        return self._receive(patience)

    def _send(self, request: Message | None, patience: float) -> None:
        self._watchdog.start(patience)
        if request is not None:
            with suppress(OSError, ValueError):  # The pipe is broken or closed, which reading the reply reports.
                write(self._requests, request)

    def _receive(self, patience: float) -> Message:
        reply = None
        try:
            reply = read(self._replies)
        except (OSError, ValueError):
            pass  # A pipe is broken, or was closed by another thread.
        finally:
            self._watchdog.stop()
        if reply is None:
            raise self._lost(patience)
        return _checked(reply)

    def _take_ready(self, reply: Message) -> None:
        ready = Ready(**reply.fields)
        self.quirks, self.build = Quirks(**ready.quirks), ready.build

    def _lost(self, patience: float) -> DsdError:
        """Reap the worker. Return TimedOut if it was just killed for that, or else PeerLost with its last words or status."""
        self._process.kill()
        code = self._process.wait()
        self._listener.join(timeout=1)
        if self._watchdog.has_timed_out:
            self._watchdog.has_timed_out = False
            return TimedOut(f"llama.cpp did not answer for {patience:.0f} seconds and was ended", "restart with fewer layers")
        text = self._stderr_tail[-1] if self._stderr_tail else _cause(code)
        return PeerLost(f"llama.cpp ended ({text})", "open the session again", code=self._end_code)

    def _read_stderr(self) -> None:
        for line in self._process.stderr:  # type: ignore[union-attr]
            text = line.decode(errors="replace").strip()
            if text.startswith(WARNING_MARK):
                log_warning(text[:300])
            elif text:
                self._stderr_tail.append(BUILD_DIRECTORY.sub("", text)[:300])
        self._watchdog.close()
        self._process.stderr.close()  # type: ignore[union-attr]


class _OwnProcess(WorkerProcess):
    """A worker's handle to itself. Messages are encoded as for a pipe, so that both ends get the usual types and copies."""

    def __init__(self, make_handler: OwnHandler) -> None:
        self._sequels: list[Message] = []
        self._handler = make_handler(iter(self._sequels.pop, None))
        self._lock = threading.Lock()
        self._take_ready(self._handler(Message("ready")))

    @property
    def ended(self) -> bool:
        return False

    def close(self) -> None:
        """Do nothing: a model is freed when its process ends."""

    def _exchange(self, request: Message | None, patience: float, sequel: Sequel | None = None) -> Message:
        assert request is not None, "no reply comes unasked"
        if sequel is not None:
            self._sequels.append(copy_of(sequel()))
        return _checked(copy_of(self._handler(copy_of(request))))


def _checked(reply: Message) -> Message:
    if reply.kind == "error":
        raise error_of(reply.fields)
    return reply


@cache
def preferred_library(candidates: tuple[Path, ...]) -> Path:
    """Return the first library that has a GPU, else the first that is usable, else the first."""
    if len(candidates) == 1:
        return candidates[0]
    usable = []
    for path in candidates:
        with suppress(DsdError):
            if gpus_of(path):
                return path
            usable.append(path)
    return (usable or candidates)[0]


def gpus_of(path: Path) -> list[Device]:
    """Return the GPUs that a library can use, without their memory. Raises a DsdError if the library is unusable."""
    with closing(WorkerProcess.start(path)) as worker:
        return [device for device in worker.devices("cpu") if device.kind != CPU]


def _cause(code: int) -> str:
    if sys.platform != "win32" and code == -signal.SIGKILL:
        return "it was killed, possibly out of memory"
    return f"exit code {code:#x}" if code >= FIRST_NTSTATUS_ERROR else f"exit code {code}"
