"""The errors and warnings that llama.cpp logs in the worker.

Its loaders return only NULL, so the log is the one source of their reasons.
"""

import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from dsd_core.errors import DsdError, InvalidWeights, OutOfCapacity, UnsupportedModel
from dsd_engine.llama_cpp.ipc.worker_warnings import WARNING_MARK
from dsd_engine.llama_cpp.native.library import OnLog, setup_advice, too_old_for
from dsd_engine.llama_cpp.worker.silent_failures import end_if_pass_failed
from dsd_engine.weights.gguf.families import FAMILIES, UNLISTED
from dsd_engine.weights.gguf.llama_version import ANY_VERSION

WARNING, ERROR, CONTINUED = 3, 4, 5
"""Values of ggml_log_level. Levels below WARNING log every tensor; CONTINUED inherits the previous line's level."""

MAX_REASON_CHARACTERS = 300
"""The longest reason that is quoted. It may contain any string of the file."""

_NEWER_LIBRARY = f"update DSD, {setup_advice()}"
"""A newer llama.cpp alone would be refused."""
_NO_MEMORY = r"(failed|unable) to allocate|out ?of ?\w* ?memory|insufficient memory|bad.alloc"
_GPU = r"cuda|rocm|vulkan|vk::|metal|mtl|sycl"

CAUSES: tuple[tuple[str, type[DsdError], str], ...] = (
    (r"unknown (model architecture|pre-tokenizer|tokenizer)|unsupported model architecture|invalid ggml type",
     UnsupportedModel, f"choose another model, or {_NEWER_LIBRARY}"),
    (r"missing tensor|tensor '.*' (not found|has wrong shape)|wrong number of tensors|key not found",
     InvalidWeights, "the file does not match this release of llama.cpp, so choose another file of the model"),
    (r"corrupted or incomplete|invalid magic|failed to read|end of file",
     InvalidWeights, "download the model again"),
    (r"failed to open",
     InvalidWeights, "check that the file exists and that this user may read it"),
    (rf"^(?=.*({_GPU})).*({_NO_MEMORY})",
     OutOfCapacity, "close other programs that use the GPU, or serve fewer layers"),
    (_NO_MEMORY,
     OutOfCapacity, "close other programs, or serve fewer layers"),
    (r"cache type|quantized v cache",
     UnsupportedModel, "leave --kv-cache-type out"),
    (r"failed to initialize (?!cpu)\S+ backend",
     UnsupportedModel, "check the GPU's driver, or use --device cpu"),
)  # fmt: skip
"""A pattern of llama.cpp's messages, the error that it stands for, and the advice. The first match applies."""


class _Log:
    """The log callback. On stderr, the parent finds the warnings, and after a crash the last error."""

    def __init__(self) -> None:
        self.collected: list[str] | None = None
        self.watchers: list[Callable[[bytes], None]] = []
        self.first_error = ""
        self._is_error = False

    def __call__(self, level: int, text: bytes, _: None) -> None:
        for watcher in self.watchers:
            watcher(text)
        self._is_error = level == ERROR or (level == CONTINUED and self._is_error)
        if level == WARNING:
            os.write(2, b"%s%s\n" % (WARNING_MARK.encode(), b" ".join(text.split())))
        if not self._is_error:
            return
        end_if_pass_failed(text)
        os.write(2, text)
        self.first_error = self.first_error or text.decode(errors="replace")
        if self.collected is not None:
            start = self.collected.pop() if level == CONTINUED and self.collected else ""
            self.collected.append(start + text.decode(errors="replace"))


_log = _Log()
on_log = OnLog(_log)
"""The callback for `open_library`, kept alive here because llama.cpp stores only its address."""


def log_error(text: str) -> None:
    """Log a failure that llama.cpp has not noticed like one of its own."""
    _log(ERROR, f"{text}\n".encode(), None)


def log_warning(text: str) -> None:
    """Log a warning that llama.cpp does not give like one of its own."""
    _log(WARNING, text.encode(), None)


def first_error() -> str:
    """Return the first error that llama.cpp has logged in this process, or ""."""
    return _log.first_error and reason_of([_log.first_error])


@contextmanager
def collect_errors() -> Iterator[list[str]]:
    """Collect the errors that llama.cpp logs inside the `with` block. An enclosing block does not get them."""
    errors: list[str] = []
    enclosing, _log.collected = _log.collected, errors
    try:
        yield errors
    finally:
        _log.collected = enclosing


@contextmanager
def watch_log(watcher: Callable[[bytes], None]) -> Iterator[None]:
    """Call `watcher` with each line of any level that llama.cpp logs inside the `with` block, before llama.cpp goes on."""
    _log.watchers.append(watcher)
    try:
        yield
    finally:
        _log.watchers.pop()


def reason_of(errors: Sequence[str]) -> str:
    """Return the first error as one printable line, without the C function's name. Later ones only report its effects."""
    if not errors:
        return "llama.cpp does not say why"
    printable = "".join(character if character.isprintable() else " " for character in errors[0])
    return re.sub(r"^\w+: ", "", " ".join(printable.split()))[:MAX_REASON_CHARACTERS]


def outdated_library(errors: Sequence[str]) -> UnsupportedModel | None:
    """Return the error that says what to install, if a load has failed on an architecture of a later release."""
    unknown = re.search(r"unknown model architecture: '(.*)'", reason_of(errors))
    architecture = unknown[1] if unknown else ""
    needed = FAMILIES.get(architecture, UNLISTED).min_version
    return too_old_for(architecture, needed) if needed > ANY_VERSION else None


def load_failure(what: str, errors: Sequence[str]) -> DsdError:
    """Return the error for a call that failed to do `what`, with llama.cpp's reason and the advice for its cause."""
    if outdated := outdated_library(errors):
        return outdated
    message = f"llama.cpp cannot {what} ({reason_of(errors)})"
    for error in errors:
        for pattern, kind, advice in CAUSES:
            if re.search(pattern, error, re.IGNORECASE):
                return kind(message, advice)
    return InvalidWeights(message, f"choose another file of the model, or {_NEWER_LIBRARY}")
