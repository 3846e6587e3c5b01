"""The process that reads one PDF: the file comes on stdin, and the reply goes to stdout as JSON.

It ends itself at its limits of CPU time and memory. That works alike on every system, and also once its parent has died.
"""

import json
import os
import sys
import threading
import time
from typing import Any

import psutil

from dsd_client.chat.documents.files import InvalidDocument
from dsd_core.errors import ErrorText

OUT_OF_TIME, OUT_OF_MEMORY, READER_MISSING = 10, 11, 12
"""The exit codes of a process that gives no reply."""
CHECK_SECONDS = 0.01
"""The time between checks of the limits. Inflating a stream takes some 10 MiB more meanwhile."""


def main(max_cpu_seconds: float, max_memory_bytes: int) -> None:
    if sys.platform == "win32":
        from dsd_core.system.windows import kernel

        kernel.disable_error_dialogs()
    try:
        from dsd_client.chat.documents.pdf_text import extract_pdf
    except (ImportError, OSError):
        sys.exit(READER_MISSING)
    content = sys.stdin.buffer.read()
    threading.Thread(target=_enforce_limits, args=(max_cpu_seconds, max_memory_bytes), daemon=True).start()
    reply: dict[str, Any]
    try:
        document = extract_pdf(content)
        reply = {"text": document.text, "pages": document.pages, "warnings": document.warnings}
    except InvalidDocument as error:
        reply = {"error": [error.cause, *ErrorText.of(error).remedies]}
    sys.stdout.buffer.write(json.dumps(reply, ensure_ascii=False).encode())


def _enforce_limits(max_cpu_seconds: float, max_memory_bytes: int) -> None:
    """End this process at a limit. ctypes releases the GIL, so this thread runs even while a call of PDFium never returns."""
    process = psutil.Process()
    while True:
        if time.process_time() > max_cpu_seconds:
            os._exit(OUT_OF_TIME)
        if process.memory_info().rss > max_memory_bytes:
            os._exit(OUT_OF_MEMORY)
        time.sleep(CHECK_SECONDS)


if __name__ == "__main__":
    main(float(sys.argv[1]), int(sys.argv[2]))
