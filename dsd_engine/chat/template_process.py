"""Renders a chat template in a process of its own, which is killed when it exceeds its time or memory.

jinja2's sandbox keeps a template from files and code, but not from `10 ** 10 ** 10`, which no thread can interrupt. Each
request and reply is one line of JSON.
"""

import faulthandler
import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from queue import LifoQueue
from typing import Any

import psutil

from dsd_core.errors import DsdError, UnsupportedModel, UsageError
from dsd_core.system import piped_process
from dsd_engine.chat.sandbox import Message, render

MAX_CPU_SECONDS = 5.0
"""The limit for one rendering, which takes milliseconds. CPU time does not run out on a busy or suspended machine."""
MAX_MEMORY_BYTES = 1 << 30
MAX_ADDED_CHARACTERS, MAX_GROWTH = 1 << 20, 8
"""A prompt may be this many characters longer than that multiple of the request."""
MAX_ERROR_CHARACTERS = 500
SMALL_REQUEST_BYTES = 16 << 10
"""A template that exceeds a limit on a request this small, and has rendered no other, is not run again."""
MAX_PROCESSES = 2
"""Larger requests take one at a time, which leaves the other to small ones."""
OWN_TEMPLATE = "the model's chat template", "give another one with --chat-template"
"""The title and the remedy in the errors of a template from this machine's files."""
CHECK_SECONDS = 0.05
ORPHAN_SECONDS = 120.0
_TOO_MUCH_MEMORY = f"takes more than {MAX_MEMORY_BYTES >> 20} MiB of memory"


class TemplateProcess:
    """A thread-safe handle. A process starts at the first rendering, and a second one when renderings overlap."""

    def __init__(
        self, title: str = "the chat template from the swarm", remedy: str = "name your own copy of the model with --model"
    ) -> None:
        self._title = title
        self._remedy = remedy
        self._renderers = [_Renderer() for _ in range(MAX_PROCESSES)]
        self._idle = LifoQueue[_Renderer]()
        for renderer in reversed(self._renderers):
            self._idle.put(renderer)
        self._large_turn = threading.Lock()
        self._has_rendered = False
        self._refusal = ""
        """The limit for which the template is not run again."""

    def render(self, template: str, messages: Sequence[Message], **options: Any) -> str:
        """Render as `sandbox.render` does. Raises UnsupportedModel if the template exceeds a limit."""
        request = _encode({"template": template, "messages": messages, "options": options})
        is_small = len(request) <= SMALL_REQUEST_BYTES
        with nullcontext() if is_small else self._large_turn:
            renderer = self._idle.get()
            try:
                reply = {"exceeded": self._refusal} if self._refusal else renderer.exchange(request)
            finally:
                self._idle.put(renderer)
        if "text" in reply:
            self._has_rendered = True
            return str(reply["text"])
        if "error" in reply:
            raise (UsageError if reply["is_usage"] else UnsupportedModel)(reply["error"])
        if is_small and not self._has_rendered:  # One caller's message must not take a template that works from all the others.
            self._refusal = reply["exceeded"]
        raise UnsupportedModel(f"{self._title} {reply['exceeded'] or 'ended its process'}", self._remedy)

    def close(self) -> None:
        """Kill the processes, even during a rendering."""
        for renderer in self._renderers:
            renderer.close()


class _Renderer:
    """One process, for one thread at a time. It starts at the first request, and again after `close` or a kill."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._pid = 0
        """The interpreter's own process id. In a virtual environment on Windows, `_process` is only its launcher."""
        self._exceeded = ""

    def close(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            piped_process.kill(process)

    def exchange(self, request: bytes) -> dict[str, Any]:
        """Return the reply. If the process has ended without one, that has the limit which it `exceeded`, or ""."""
        self._exceeded, line = "", b""
        try:
            process = self._process if self._process and self._process.poll() is None else self._start()
            assert process.stdin
            assert process.stdout
            with self._limited(psutil.Process(self._pid)):
                process.stdin.write(request)
                process.stdin.flush()
                line = process.stdout.readline()
        except (OSError, ValueError, psutil.Error):
            pass  # A pipe is broken, or closed by another thread.
        except KeyboardInterrupt:
            self.close()  # The reply would otherwise be taken for that of the next chat.
            raise
        reply = _decode(line) if line.endswith(b"\n") else {"exceeded": self._exceeded}
        if "exceeded" in reply:
            self.close()
        return reply

    def _start(self) -> "subprocess.Popen[bytes]":
        self.close()
        process = self._process = piped_process.spawn(__name__, stderr=subprocess.DEVNULL, defaults={})
        assert process.stdout
        self._pid = int(process.stdout.readline())
        return process

    @contextmanager
    def _limited(self, worker: psutil.Process) -> Iterator[None]:
        """Kill `worker` if it exceeds a limit during the block."""
        is_done, started = threading.Event(), sum(worker.cpu_times()[:2])

        def watch() -> None:
            with suppress(psutil.Error):
                while not self._exceeded and not is_done.wait(CHECK_SECONDS):
                    if sum(worker.cpu_times()[:2]) - started > MAX_CPU_SECONDS:
                        self._exceeded = f"takes more than {MAX_CPU_SECONDS:g} s"
                    elif worker.memory_info().rss > MAX_MEMORY_BYTES:
                        self._exceeded = _TOO_MUCH_MEMORY
                if self._exceeded:
                    worker.kill()

        watcher = threading.Thread(target=watch, name="template limits", daemon=True)
        watcher.start()
        try:
            yield
        finally:
            is_done.set()
            watcher.join()


def _encode(content: Mapping[str, Any]) -> bytes:
    """Lone surrogates survive, since they quote the control tokens in a message."""
    text = json.dumps(content, ensure_ascii=False, default=lambda each: dict(each) if isinstance(each, Mapping) else str(each))
    return text.encode(errors="surrogatepass") + b"\n"


def _decode(line: bytes) -> dict[str, Any]:
    content: dict[str, Any] = json.loads(line.decode(errors="surrogatepass"))
    return content


def _reply(line: bytes) -> dict[str, Any]:
    request = _decode(line)
    try:
        text = render(request["template"], request["messages"], **request["options"])
    except MemoryError:
        return {"exceeded": _TOO_MUCH_MEMORY}
    except DsdError as error:
        if isinstance(error.__cause__, MemoryError):
            return {"exceeded": _TOO_MUCH_MEMORY}
        message = "".join(filter(str.isprintable, str(error)[:MAX_ERROR_CHARACTERS]))
        return {"error": message, "is_usage": isinstance(error, UsageError)}
    if len(text) > MAX_ADDED_CHARACTERS + MAX_GROWTH * len(line):
        return {"exceeded": f"makes a prompt of {len(text)} characters from far fewer"}
    return {"text": text}


def _serve() -> None:
    if sys.platform == "linux":
        import resource

        with suppress(ValueError, OSError):  # The hard limit is lower already.
            resource.setrlimit(resource.RLIMIT_AS, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    output = sys.stdout.buffer
    output.write(f"{os.getpid()}\n".encode())
    output.flush()
    for line in sys.stdin.buffer:
        # If the client is killed during an endless rendering, nobody else would end it.
        faulthandler.dump_traceback_later(ORPHAN_SECONDS, exit=True)
        output.write(_encode(_reply(line)))
        faulthandler.cancel_dump_traceback_later()
        output.flush()


if __name__ == "__main__":
    _serve()
