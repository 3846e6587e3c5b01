"""Tells the user which CPU kernels are in use, why a GPU or an installed build is not, and which command changes that."""

import logging
import os
from contextlib import closing, suppress
from functools import cache
from pathlib import Path

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.ipc.process import WorkerProcess, gpus_of, preferred_library
from dsd_engine.llama_cpp.ipc.replies import Text
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.backend_libraries import UNBLOCK, is_blocked
from dsd_engine.llama_cpp.native.fallback import fallback_note
from dsd_engine.llama_cpp.native.installed_build import RELEASE_TAGS, SETUP, read_record
from dsd_node.llama_setup.hardware import gpu_vendors

NO_DEVICE = "the driver is missing, or lists no GPU"
"""The advice for when a GPU backend loads and reports no error, which is how Vulkan fails."""

log = logging.getLogger(__name__)


@cache
def warn_about_gpu(wanted: str, device: str, *, is_gguf: bool) -> None:
    """Log a line, once, if `--device wanted` has led to the CPU beside a GPU, or a build is outdated or broken. This blocks."""
    if is_gguf and device == "cpu" and (line := unused_cpu_build()):
        log.warning("%s", line)
    if wanted.lower() == "cpu":
        return
    if is_gguf:
        line = unused_gpu() if device == "cpu" else outdated_build()
    elif device == "cpu" and (vendors := gpu_vendors()) and read_record().choice != "cpu":
        line = f"the {vendors[0]} GPU is unused by PyTorch; run {SETUP}, and serve a GGUF model"
    else:
        line = None
    if line:
        log.warning("%s", line)


def unused_gpu() -> str | None:
    """Return why llama.cpp finds no GPU, and the remedy. None if it finds one, there is none, or none is wanted."""
    record, vendors, named = read_record(), gpu_vendors(), os.environ.get(library.VARIABLE)
    if record.choice == "cpu" or not (vendors or record.gpu_library):
        return None
    with suppress(DsdError):
        if gpus_of(preferred_library(library.candidates())):
            return None  # The planner has passed it over, and said why.
    unused = f"the {vendors[0]} GPU is unused" if vendors else "no GPU is used"
    if record.gpu_library and not named:
        cause = load_error(record.gpu_library) or NO_DEVICE
        remedy = UNBLOCK if is_blocked(cause) else f"check the driver, then run {SETUP}"
        return f"{unused}, because llama.cpp's {record.backend} build fails ({cause}); {remedy}"
    try:
        cause = load_error(library.find()) or "the installed llama.cpp finds none"
    except DsdError as error:
        cause = error.cause
    return f"{unused}: {cause}; {f'unset {library.VARIABLE} and ' if named else ''}run {SETUP}"


def unused_cpu_build() -> str | None:
    """Return why the CPU build of `setup` no longer loads, and the remedy. None if it does, or if there is none."""
    record = read_record()
    if record.backend != "cpu" or not record.library or os.environ.get(library.VARIABLE):
        return None
    if preferred_library(library.candidates()) == record.library or not (cause := load_error(record.library)):
        return None
    return f"the bundled build is in use, because llama.cpp's cpu build fails ({cause}); run {SETUP}"


def kernels_in_use() -> str:
    """Name the CPU kernels that a worker would use now, and their build. Raises a DsdError if no library loads."""
    with closing(WorkerProcess.start()) as worker:
        return f"{Text(**worker.ask('kernels').fields).text}, of {worker.build}"


def fallback_in_use(architecture: str = "") -> str:
    """Return a line if a worker would now load the fallback, with its cost to a model of `architecture`. Otherwise ""."""
    try:
        with closing(WorkerProcess.start()) as worker:
            return fallback_note(worker.build, architecture)
    except DsdError:  # Other checks report a llama.cpp that is missing or broken.
        return ""


def outdated_build() -> str | None:
    """Return a line if the GPU build predates an upgrade of DSD. It stays in use for as long as its release is supported."""
    record = read_record()
    if not record.gpu_library or record.tag in RELEASE_TAGS or os.environ.get(library.VARIABLE):
        return None
    return f"the GPU build is llama.cpp {record.tag}, and DSD is made for {RELEASE_TAGS[0]}; run {SETUP}"


def load_error(path: Path) -> str:
    """Return the first error in loading a library or its GPU backends, without advice, or "" if there is none."""
    try:
        with closing(WorkerProcess.start(path)) as worker:
            return Text(**worker.ask("backend_error").fields).text
    except DsdError as error:
        return error.cause
