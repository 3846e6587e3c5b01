"""A pass whose inputs come from another stage's worker, or whose result goes to one.

    -> linked   a `compute` or `sample` request, and the fields of `LinkedPass`. The frame has the pass's last rows
    <- missing  if the inputs did not come. The request has had no effect
    <- PARTIAL  once the pass is launched: when its inputs came, float64 [1], by `time.perf_counter`; their tokens, int32
                [rows]; and in a later span their hidden states, float32 [rows, width]
    <- the replies to that request

A message on a link is a session's id, the id of its frame's parent, a count of tokens, those as int32, and their hidden
states as float32, if any. All is little-endian. The parent's side is in `../passes/forward_pass.py`.
"""

import struct
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_engine.llama_cpp.ipc.linked_pass import LINKED, MISSING, LinkedPass
from dsd_engine.llama_cpp.ipc.messages import PARTIAL, Message, RequestHandler
from dsd_engine.llama_cpp.ipc.value_range import is_in_range
from dsd_engine.llama_cpp.worker.link.links import Links
from dsd_engine.model.late_inputs import MAX_WAIT_SECONDS

HEADER = struct.Struct("<16sII")
TOKEN_BYTES = 4
NEVER_RELEASED = sys.maxsize

NextTokens = Callable[[Message], tuple[int, Sequence[int]] | None]
"""Is `WorkerSampler.next_tokens`."""


class LinkedPasses:
    """Handles `linked`. The wait precedes all work on the KV cache, so that the parent can take the pass back."""

    def __init__(
        self, links: Links, handlers: Mapping[str, RequestHandler], next_tokens: NextTokens, reply: Callable[[Message], None]
    ) -> None:
        self._links = links
        self._handlers = handlers
        self._next_tokens = next_tokens
        self._reply = reply
        self._unreported: Message | None = None

    def report_inputs(self) -> None:
        """Send the parent the running pass's late inputs, once. Doing so before the launch would wake it too early."""
        message, self._unreported = self._unreported, None
        if message is not None:
            self._reply(message)

    def run(self, request: Message) -> Message:
        linked = LinkedPass(*request.fields[LINKED])
        session, handle = bytes.fromhex(linked.session), self._handlers[linked.kind]
        tokens = None
        if linked.source:
            inputs = request.arrays[1][-linked.rows :]
            message = self._receive(linked, session)
            tokens = None if message is None else read_inputs(message, inputs, linked)
            if tokens is None:
                return Message(MISSING)
            states = [inputs] if inputs.ndim == 2 else []
            self._unreported = Message(PARTIAL, {}, [np.array([time.perf_counter()]), tokens, *states])
        result = handle(request)
        if linked.target and linked.kind == "sample":
            self._send_next_tokens(linked.target, session, result)
        elif linked.target and tokens is not None:
            header = HEADER.pack(session, linked.parent, linked.rows)
            self._links.send(linked.target, header + tokens.tobytes(), result.arrays[0][-linked.rows :])
        return result

    def _send_next_tokens(self, link: int, session: bytes, reply: Message) -> None:
        if (found := self._next_tokens(reply)) is not None:
            after, tokens = found
            self._links.send(link, HEADER.pack(session, after, len(tokens)) + struct.pack(f"<{len(tokens)}i", *tokens))

    def _receive(self, linked: LinkedPass, session: bytes) -> memoryview | None:
        """Wait for the frame's message, and drop those before it. One that has come is taken even after a release."""
        tag = HEADER.pack(session, linked.parent, 0)[:-TOKEN_BYTES]
        deadline = time.monotonic() + MAX_WAIT_SECONDS
        while True:
            message = self._links.receive(linked.source, linked.wait, deadline)
            if message is None:
                message = self._links.receive(linked.source, NEVER_RELEASED, 0.0)
            if message is None or message[: len(tag)] == tag:
                return message
            if time.monotonic() > deadline:
                return None


def read_inputs(message: memoryview, inputs: NDArray[Any], linked: LinkedPass) -> NDArray[np.int32] | None:
    """Fill `inputs`, [rows] tokens or [rows, width] hidden states, and return the tokens. Return None if they are invalid.

    A first stage may be sent more drafts than its frame has rows.
    """
    if len(message) < HEADER.size:
        return None
    _, _, count = HEADER.unpack_from(message)
    states_at = HEADER.size + TOKEN_BYTES * count
    takes_states = inputs.ndim == 2
    has_rows = count == linked.rows if takes_states else count >= linked.rows
    if not has_rows or len(message) != states_at + takes_states * inputs.nbytes:
        return None
    ids = struct.unpack_from(f"<{linked.rows}i", message, HEADER.size)
    if min(ids) < 0 or max(ids) >= linked.vocab_size or ids[0] in linked.end_tokens:
        return None
    if not takes_states:
        inputs[:] = ids
        return inputs
    inputs.data.cast("B")[:] = message[states_at:]
    return np.array(ids, np.int32) if is_in_range(inputs) else None
