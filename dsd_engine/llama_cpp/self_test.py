"""Self-tests of what CI cannot run: rollback in an unlisted architecture, and recurrent states on a GPU."""

from collections.abc import Sequence
from contextlib import closing

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import DsdError, UnsupportedModel
from dsd_core.wire.hidden import DType, HiddenStates
from dsd_engine.model.interface import SessionKvCache, Span, TreeRows, compute_alone

PROMPT_ROWS, STEP_ROWS = 12, 4
CAPACITY = PROMPT_ROWS + 3 * STEP_ROWS
TOLERANCE = 0.05
"""The largest RMS error of logits, relative to their spread. Compared rows have equal batch shapes, so rounding is far less."""
RESET_TOLERANCE = 0.01
"""The largest such error between two identical sessions, which normally agree bit for bit."""


def check_rollback(span: Span, architecture: str) -> None:
    """Close a whole model and raise UnsupportedModel unless its logits are the same with and without drafts in between."""
    try:
        failure = _first_failure(span)
    except DsdError as error:
        failure = error.cause
    if failure:
        span.close()
        raise UnsupportedModel(f"{architecture} failed the self-test of rollback ({failure})", "choose another architecture")


def check_state_reset(span: Span, device: str) -> None:
    """Close a recurrent span and raise UnsupportedModel if a session's output depends on the session before it."""
    places = np.arange(PROMPT_ROWS, dtype=np.int64)
    noise = np.random.default_rng(0).standard_normal((PROMPT_ROWS, span.hidden_size), np.float32)
    hidden = None if span.starts else HiddenStates(DType.FLOAT32, PROMPT_ROWS, span.hidden_size, noise.tobytes())
    outputs = []
    for _ in range(2):
        with closing(span.reserve(PROMPT_ROWS)) as kv_cache:
            rows = TreeRows(kv_cache, places + 1, places, places, (), places, hidden, range(PROMPT_ROWS))
            output = compute_alone(span, rows)
        outputs.append(np.frombuffer(output.hidden.data, np.float32) if output.hidden else np.asarray(output.scores))
    if np.std(outputs[1] - outputs[0]) > RESET_TOLERANCE * np.std(outputs[0]):
        span.close()
        raise UnsupportedModel(f"llama.cpp does not clear recurrent states on {device}", "use another build", "--device cpu")


def survives_rejection(span: Span) -> bool:
    """Return whether a span computes the same for a frame's drafts after it has taken them back, and got them again."""
    places = np.arange(PROMPT_ROWS + STEP_ROWS + 1, dtype=np.int64)
    noise = np.random.default_rng(0).standard_normal((len(places), span.hidden_size), np.float32)

    def compute(kv_cache: SessionKvCache, rows: slice, first: int, freed: Sequence[int] = ()) -> NDArray[np.float32]:
        own = places[rows]
        ids = first + places[: len(own)]
        parents = np.where(ids > first, ids - 1, rows.start)
        hidden = None if span.starts else HiddenStates(DType.FLOAT32, len(own), span.hidden_size, noise[rows].tobytes())
        keep = first if rows.start else PROMPT_ROWS
        output = compute_alone(span, TreeRows(kv_cache, ids, parents, own, freed, own, hidden, range(len(own)), keep=keep))
        values = np.frombuffer(output.hidden.data, np.float32) if output.hidden else np.array(output.scores)
        return values.reshape(len(own), -1)

    with closing(span.reserve(CAPACITY)) as kv_cache:
        compute(kv_cache, slice(0, PROMPT_ROWS), 1)
        expected = compute(kv_cache, slice(PROMPT_ROWS, -1), PROMPT_ROWS + 1)[1:]
        found = compute(kv_cache, slice(PROMPT_ROWS + 1, None), len(places), freed=[PROMPT_ROWS + 2])[:-1]
    return bool(np.std(found - expected) <= TOLERANCE * np.std(expected))


def _first_failure(span: Span) -> str:
    """Return what went wrong, or ""."""
    random = np.random.default_rng(0)
    prompt, step, draft = (random.integers(span.vocab_size, size=rows) for rows in (PROMPT_ROWS, STEP_ROWS, STEP_ROWS))
    first, second, third = (PROMPT_ROWS + 1 + branch * STEP_ROWS for branch in range(3))
    with closing(span.reserve(CAPACITY)) as kv_cache:
        _append(span, kv_cache, prompt, 1)
        expected = _append(span, kv_cache, step, first)
    with closing(span.reserve(CAPACITY)) as kv_cache:
        _append(span, kv_cache, prompt, 1)
        found = {"before a draft": _append(span, kv_cache, np.concatenate((step[:1], draft[1:])), first)[:1]}
        found["beside a draft"] = _append(span, kv_cache, step, second)
        found["after a rejected draft"] = _append(span, kv_cache, step, third, freed=range(first, third))
        span.keep(kv_cache, range(1, first))
        with closing(span.reserve(STEP_ROWS)) as other:  # another session's pass swaps the prefix out
            _append(span, other, draft, 1)
        if not kv_cache.closed:
            span.resume(kv_cache, PROMPT_ROWS, CAPACITY)
            found["after a cached prefix"] = _append(span, kv_cache, step, first)
    for case, logits in found.items():
        if np.std(logits - expected[: len(logits)]) > TOLERANCE * np.std(expected):
            return f"wrong logits {case}"
    return ""


def _append(
    span: Span, kv_cache: SessionKvCache, tokens: NDArray[np.int64], first: int, freed: Sequence[int] = ()
) -> NDArray[np.float32]:
    """Return the logits of a chain with ids from `first` on. It starts at the root if that is 1, and else after the prompt."""
    parent, steps = min(first - 1, PROMPT_ROWS), np.arange(len(tokens), dtype=np.int64)
    parents = np.where(steps > 0, first + steps - 1, parent)
    rows = TreeRows(kv_cache, first + steps, parents, parent + steps, freed, tokens, None, range(len(tokens)))
    logits = compute_alone(span, rows).scores
    assert logits is not None, "an unlisted architecture is never split"
    return logits
