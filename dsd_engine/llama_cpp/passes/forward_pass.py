"""One forward pass as the parent sees it: the request to the worker, and the distribution of its reply to the frames."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np

from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.llama_cpp.heads.taps import BatchTaps
from dsd_engine.llama_cpp.ipc.linked_pass import LINKED, MISSING, LinkedPass
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.pass_plan import COPY, REMOVE, pack_plan
from dsd_engine.llama_cpp.kv_cache.branches import SessionTree
from dsd_engine.llama_cpp.kv_cache.sequences import Operation, Pass, Remove
from dsd_engine.llama_cpp.passes.image_passes import image_request
from dsd_engine.llama_cpp.passes.sampling import BatchSampling
from dsd_engine.llama_cpp.passes.session_frame import Run, SessionFrame, gather_inputs, runs_of, scatter_output
from dsd_engine.model.late_inputs import InputsMissing
from dsd_engine.weights.gguf.span_file import SpanFile


def run_pass(
    ask: Callable[..., Message],
    follow: Callable[[Callable[[], Message | None]], Message],
    file: SpanFile,
    planned: Pass,
    frames: Mapping[SessionTree, SessionFrame],
    taps: BatchTaps,
    sampling: BatchSampling,
) -> None:
    """Have the worker run a pass, and give its output to `frames`, `taps` and `sampling`. Raises InputsMissing.

    `ask` sends a request. `follow` sends what its argument returns after a PARTIAL reply, and returns the next reply.
    """
    rows, runs = planned.rows, runs_of(planned.rows, frames)
    marks = [row.is_asked for row in rows] if file.ends else [True] * len(rows)
    operations = list(map(_packed, planned.operations))
    plan = pack_plan(operations, [row.position for row in rows], [row.sequences for row in rows], marks)
    image_arrays, fields = image_request(file.family, rows, frames)
    arrays = plan, gather_inputs(runs), *image_arrays
    if taps.is_wanted:
        fields["taps"] = taps.wanted

    kind = "sample" if rows and sampling.is_wanted else "compute"
    readout = partial(sampling.readout, rows) if kind == "sample" else None
    linked = linked_pass(kind, runs, file.vocab_size) if len(frames) == 1 else None
    if linked is None:
        reply = ask(kind, *arrays, sequel=readout, **fields)
    elif not linked.source:
        reply = ask(LINKED, *arrays, sequel=readout, linked=linked, **fields)
    else:
        inputs = ask(LINKED, *arrays, linked=linked, **fields)
        if inputs.kind == MISSING:
            raise InputsMissing
        reply = follow(partial(take_late_inputs, runs[-1].frame, inputs, readout))

    if kind == "sample":
        sampling.take(reply)
        output = np.empty((sum(marks), 0), np.float32)  # The logits and the taps stay in the worker.
    else:
        output, *tapped = reply.arrays
        if tapped:
            taps.take(rows, tapped)
    scatter_output(output, runs, marks)


def _packed(operation: Operation) -> tuple[int, int, int, int, int]:
    if isinstance(operation, Remove):
        return REMOVE, operation.sequence, operation.start, 0, 0
    return COPY, operation.source, operation.target, operation.start, operation.stop


def linked_pass(kind: str, runs: Sequence[Run], vocab_size: int) -> LinkedPass | None:
    """Return how a pass of a lone frame uses links, or None. Raises InputsMissing if late inputs would serve several passes.

    A linked pass has late inputs, or supplies them. The worker's side is in `worker/linked_pass.py`.
    """
    if not runs or runs[-1].first.index is None:
        return None
    frame = runs[-1].frame
    late, feeds, arrival = frame.rows.late, frame.rows.feeds, frame.arrival
    session = late.source if late else feeds
    if session is None:
        return None
    if runs[-1].count < len(arrival.ids):
        if late:
            raise InputsMissing
        return None
    place = kind, session.session_id.hex(), arrival.parents[0], len(arrival.ids), feeds.link if feeds else 0
    return LinkedPass(*place, late.source.link, late.wait, vocab_size, late.end_tokens) if late else LinkedPass(*place)


def take_late_inputs(frame: SessionFrame, reply: Message, readout: Callable[[], Message] | None) -> Message | None:
    """Complete a frame with the inputs that its pass is computing, and return the `readout`, which depends on them."""
    arrived_at, tokens, *states = reply.arrays
    hidden = HiddenStates(DType.FLOAT32, len(tokens), states[0].shape[1], states[0].tobytes()) if states else None
    late = frame.rows.late
    assert late is not None, "the frame has waited for its inputs"
    late.on_arrival(tokens.tolist(), hidden, arrived_at.item())
    frame.fill(reply.arrays[-1])
    return readout() if readout else None
