"""The process that holds llama.cpp's library: `python -m dsd_engine.llama_cpp.worker LIBRARY`, run by `ipc/process.py`.

It reads requests from stdin and replies on stdout, one at a time (`messages.py`). It exits when stdin closes, even during a
request, so it never outlives its parent. llama.cpp's errors and assertion messages go to stderr.

`HANDLER_FACTORIES` lists functions that take the library and return handlers by request kind. To add a kind, write such a
function, which may keep state between requests, and add it to the tuple:

    def answers(library: Library) -> dict[str, Answer]:
        vocabulary = LoadedVocabulary(library)
        return {"tokenize": vocabulary.tokenize}

    def tokenize(self, request: Message) -> Message: ...        # request.fields, request.arrays

    process = WorkerProcess.start()                              # at the other end, in the node
    reply = process.ask("tokenize", text="...")
"""

import gc
import os
import select
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import BinaryIO

from dsd_core.errors import DsdError
from dsd_engine.llama_cpp.ipc.linked_pass import LINKED
from dsd_engine.llama_cpp.ipc.messages import Message, RequestHandler, error_fields, read, write
from dsd_engine.llama_cpp.ipc.replies import Ready, reply_with
from dsd_engine.llama_cpp.ipc.requests import OPEN_CONTROL
from dsd_engine.llama_cpp.native.library import Library, open_library
from dsd_engine.llama_cpp.worker import context, devices, dry_run, error_log, loaded_vocabulary, mtmd
from dsd_engine.llama_cpp.worker.heads.sessions import HeadSessions
from dsd_engine.llama_cpp.worker.link.control import open_control
from dsd_engine.llama_cpp.worker.link.links import Links
from dsd_engine.llama_cpp.worker.linked_pass import LinkedPasses
from dsd_engine.llama_cpp.worker.sampler import WorkerSampler
from dsd_engine.llama_cpp.worker.silent_failures import end_on_callback_errors

PARENT_CHECK_MILLISECONDS = 1000
"""How long a busy worker may outlive its parent on macOS. Each check briefly takes the GIL."""
PIPE_BYTES = 512 << 10

HANDLER_FACTORIES: tuple[Callable[[Library], dict[str, RequestHandler]], ...] = (
    devices.answers,
    dry_run.answers,
    loaded_vocabulary.answers,
    mtmd.answers,
)


def serve(path: Path, requests: Iterator[Message], replies: BinaryIO) -> None:
    """Load the library, send `ready`, and handle requests until the input ends."""
    try:
        library = open_library(path, error_log.on_log)
    except DsdError as error:
        return write(replies, _refusal(error))
    handlers = _Handlers(library, requests, partial(write, replies))
    gc.freeze()  # A full collection of the imported modules takes as long as a pass.
    write(replies, handlers.handle(Message("ready")))
    for request in requests:
        write(replies, handlers.handle(request))
        handlers.sampler.prefetch()


class _Handlers:
    """One set of request handlers, with their state."""

    def __init__(self, library: Library, requests: Iterator[Message], reply: Callable[[Message], None]) -> None:
        """`requests` and `reply` carry the further messages of a request that has several."""
        self._library = library
        self._reply = reply
        self._answers = {kind: answer for offer in HANDLER_FACTORIES for kind, answer in offer(library).items()}
        self.links = Links()
        self._answers[OPEN_CONTROL] = partial(open_control, self.links)
        heads = HeadSessions()
        self.sampler = WorkerSampler(self._compute, heads, requests, reply)
        self._linked = LinkedPasses(self.links, self._answers, self.sampler.next_tokens, reply)
        self._span_answers = context.answers(library, self._during_pass, heads.attach, reply)
        self._answers |= self._span_answers | heads.answers() | {"compute": self._compute, LINKED: self._linked.run}
        self._answers |= {"sample": self.sampler.sample, "ready": self._describe_build, "drafter load": self._load_drafter}
        self._answers["encoder load"] = self._load_encoder

    def handle(self, request: Message) -> Message:
        try:
            return self._answers[request.kind](request)
        except DsdError as error:
            return _refusal(error)

    def _compute(self, request: Message) -> Message:
        try:
            return self._span_answers["compute"](request)
        finally:
            self._linked.report_inputs()  # The parent awaits them even if the pass fails before its launch.

    def _during_pass(self) -> None:
        self._linked.report_inputs()
        self.sampler.prepare()

    def _describe_build(self, request: Message) -> Message:
        return reply_with(Ready(asdict(self._library.release.quirks), self._library.build), kind="ready")

    def _load_drafter(self, request: Message) -> Message:
        from dsd_engine.llama_cpp.worker.draft_server import DraftServer  # Other workers need none of its modules.

        def own_handler(sequels: Iterator[Message]) -> RequestHandler:
            return _Handlers(self._library, sequels, self._reply).handle

        self._answers |= DraftServer(**request.fields, arrays=request.arrays, handler=own_handler).answers()
        gc.freeze()
        return Message("done")

    def _load_encoder(self, request: Message) -> Message:
        from dsd_engine.llama_cpp.worker.embeddings.server import EncoderServer

        self._answers |= EncoderServer(self._library, Path(request.fields["path"]), request.fields["name"]).answers()
        return Message("done")


def _refusal(error: DsdError) -> Message:
    return Message("error", error_fields(error))


def _requests_from(stream: BinaryIO) -> Iterator[Message]:
    while message := read(stream):
        yield message


def _end_with_parent(parent: int) -> None:
    """Exit once the process `parent` closes stdin or dies. This runs in a thread, since stdin is not read during a request."""
    if sys.platform != "win32":
        waiting = select.poll()
        waiting.register(0, 0)  # On Linux, an empty mask reports only hang-ups and errors. On macOS it reports nothing.
        while os.getppid() == parent and not waiting.poll(PARENT_CHECK_MILLISECONDS):
            pass
        os._exit(0)


def _widen_pipes() -> None:
    """Enlarge the pipes to the parent, which then carry the hidden states of a large pass more than twice as fast."""
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):  # The user's pipes have used up their quota.
            for descriptor in (0, 1):
                fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, PIPE_BYTES)


def main() -> None:
    end_on_callback_errors()
    _widen_pipes()
    # Redirect the library's prints to stderr, so that they cannot corrupt the replies.
    replies = os.fdopen(os.dup(1), "wb", buffering=1 << 16)
    os.dup2(2, 1)
    if sys.platform == "win32":  # The parent's job object ends the worker there.
        from dsd_core.system.windows import kernel

        kernel.disable_error_dialogs()
        kernel.disable_power_throttling()
    else:
        threading.Thread(target=_end_with_parent, args=(os.getppid(),), name="end of parent", daemon=True).start()
    serve(Path(sys.argv[1]), _requests_from(os.fdopen(0, "rb", buffering=1 << 16)), replies)


if __name__ == "__main__":
    main()
