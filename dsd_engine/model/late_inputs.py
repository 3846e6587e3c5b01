"""The model interface for a frame that is planned before its inputs exist. They come over a link (`worker_link.py`)."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dsd_core.errors import DsdError

if TYPE_CHECKING:  # It imports protobuf, which a worker does not need.
    from dsd_core.wire.hidden import HiddenStates

MAX_WAIT_SECONDS = 2.0
"""The longest wait for late inputs. Rounds that take longer would not gain a thousandth from them."""


class InputsMissing(DsdError):
    """The result of a frame whose late inputs did not come, or were invalid. The span has computed nothing of it."""

    def __init__(self, message: str = "the frame's late inputs did not come") -> None:
        super().__init__(message)


@dataclass(frozen=True, slots=True)
class LinkedSession:
    """A session's messages on one link to another stage's worker."""

    link: int
    session_id: bytes


@dataclass(frozen=True, slots=True)
class LateInputs:
    """Says where the inputs of a chain of rows come from. Such rows are alone in their batch, and hold placeholders."""

    source: LinkedSession
    wait: int
    """The number under which `LinkingWorker.release` ends the wait."""
    end_tokens: Sequence[int]
    """The inputs count as missing if they begin with one of these."""
    on_arrival: "Callable[[Sequence[int], HiddenStates | None, float], None]"
    """Completes the rows. `Span.compute` calls it with the tokens, a later span's hidden states, and the `time.perf_counter`
    at which they came."""
