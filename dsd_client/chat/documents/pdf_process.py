"""Reads a PDF in a process of its own, so that a crash, an endless loop or a compression bomb costs only that process."""

import asyncio
import json
import subprocess
from concurrent.futures import Future, ThreadPoolExecutor

from dsd_client.chat.documents.files import Document, InvalidDocument
from dsd_client.chat.documents.pdf_worker import OUT_OF_MEMORY, OUT_OF_TIME, READER_MISSING
from dsd_core.errors import DsdError, OutOfCapacity
from dsd_core.system import piped_process

WORKER_MODULE = "dsd_client.chat.documents.pdf_worker"
MAX_CPU_SECONDS = 20.0
"""The limit for one PDF. It is CPU time, so that a busy machine refuses no file that an idle one reads."""
MAX_MEMORY_BYTES = 512 << 20
MAX_WALL_SECONDS = 120.0
"""The time after which a process is killed that gets no CPU, or hangs without using any."""
RETRY_SECONDS = 5.0
REMEDY = "print it to a new PDF"

Process = subprocess.Popen[bytes]


async def read_pdf(content: bytes) -> Document:
    """Return a PDF's text, without a name. Cancelling this kills the process.

    Raises InvalidDocument if the file is at fault, and another DsdError if this machine is.
    """
    # Starting a process blocks, and so do its pipes. A thread of its own leaves the shared ones to other requests.
    thread = ThreadPoolExecutor(1, "PDF reader")
    started = thread.submit(_start)
    finished = thread.submit(lambda: _exchange(started.result(), content))
    thread.shutdown(wait=False)
    try:
        async with asyncio.timeout(MAX_WALL_SECONDS):
            code, output = await asyncio.shield(asyncio.wrap_future(finished))
    except TimeoutError:
        cause = f"this machine is too busy to read a PDF in {MAX_WALL_SECONDS:g} s"
        raise OutOfCapacity(cause, "try again later", retry_after=RETRY_SECONDS) from None
    except OSError as error:
        raise DsdError(f"cannot start the PDF reader: {error.strerror}", "free some memory, and try again") from None
    finally:
        started.add_done_callback(_kill)
    return await asyncio.to_thread(_document, code, output)


def _start() -> Process:
    limits = str(MAX_CPU_SECONDS), str(MAX_MEMORY_BYTES)
    return piped_process.spawn(WORKER_MODULE, *limits, stderr=subprocess.DEVNULL, defaults={})


def _exchange(process: Process, content: bytes) -> tuple[int, bytes]:
    output, _ = process.communicate(content)
    return process.returncode, output


def _kill(started: Future[Process]) -> None:
    if started.exception() is None:
        started.result().kill()  # This does nothing to a process that has ended.


def _document(code: int, output: bytes) -> Document:
    """Return the result of a process with this exit code and output, or raise its error."""
    if code == READER_MISSING:
        raise DsdError("the PDF reader pypdfium2 cannot be loaded", "install DSD again")
    if code == OUT_OF_TIME:
        raise InvalidDocument(f"reading the PDF takes more than {MAX_CPU_SECONDS:g} s", REMEDY, "attach a part of it")
    if code == OUT_OF_MEMORY:
        raise InvalidDocument(f"reading the PDF takes more than {MAX_MEMORY_BYTES >> 20} MiB of memory", REMEDY)
    if code != 0:
        raise InvalidDocument("the PDF is damaged, and crashed its reader", REMEDY)
    reply = json.loads(output)
    if "error" in reply:
        raise InvalidDocument(*reply["error"])
    return Document("", reply["text"], reply["pages"], tuple(reply["warnings"]))
