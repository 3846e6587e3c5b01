"""The frames of one `compute` call, which finish in order, and what becomes of them when a pass fails."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence

from dsd_core.errors import DsdError, ErrorText, OutOfCapacity, PeerLost, ProtocolError, UnsupportedModel, UsageError
from dsd_engine.llama_cpp.heads.taps import BatchTaps
from dsd_engine.llama_cpp.kv_cache.sequences import Pass, Planner
from dsd_engine.llama_cpp.kv_cache.session_kv import MAX_SAVED_INPUTS
from dsd_engine.llama_cpp.passes.sampling import BatchSampling
from dsd_engine.llama_cpp.passes.session_frame import SessionFrame
from dsd_engine.model.interface import Output, SessionKvCache, TreeRows
from dsd_engine.model.late_inputs import InputsMissing

Results = Sequence[Output | DsdError]


class PassTooLarge(OutOfCapacity):
    """A pass whose buffers could not be allocated. The `damaged` KV caches lack tokens, and must be closed."""

    def __init__(self, message: str, can_shrink: bool, damaged: Sequence[SessionKvCache]) -> None:
        super().__init__(message)
        self.can_shrink = can_shrink
        self.damaged = damaged


class BatchFrames:
    """The frames of a batch whose results have not been returned yet. A frame that was refused is its error."""

    def __init__(
        self, frames: Sequence[SessionFrame | DsdError], planner: Planner, taps: BatchTaps, sampling: BatchSampling
    ) -> None:
        self.running = {frame.branches: frame for frame in frames if isinstance(frame, SessionFrame)}
        self._frames = deque(frames)
        self._planner = planner
        self._taps = taps
        self._sampling = sampling

    def pop_results(self) -> Results:
        """Return the results of the finished frames at the front. Raises UnsupportedModel, and pops none, after an overflow."""
        results = []
        for frame in self._frames:
            if isinstance(frame, SessionFrame) and not frame.is_done:
                break
            results.append(self._result(frame) if isinstance(frame, SessionFrame) else frame)
        for _ in results:
            self._frames.popleft()
        return results

    def on_failed_pass(self, planned: Pass, error: DsdError, *, can_shrink: bool) -> None:
        """Raise PassTooLarge if the worker lives, so that the batch is computed again."""
        if isinstance(error, PeerLost):
            return
        for frame in self.running.values():  # The worker has not read their sampling histories.
            self._sampling.release(frame.kv_cache)
        damaged = self._planner.on_failed_pass(planned)
        raise PassTooLarge(ErrorText.of(error), can_shrink, [self.running[tree].kv_cache for tree in damaged]) from None

    def close(self) -> None:
        """Discard the frames that are left over. A dead worker has closed their sessions, and a hybrid's inputs are gone."""
        for frame in self._frames:
            if isinstance(frame, SessionFrame) and not frame.kv_cache.closed:
                self._discard(frame)
        self._taps.clear()
        self._sampling.clear()

    def _result(self, frame: SessionFrame) -> Output | DsdError:
        if frame.branches.is_lost:
            self._discard(frame)
            return OutOfCapacity(f"cannot recompute a branch older than {MAX_SAVED_INPUTS} tokens", "use fewer branches")
        try:
            if self._sampling.is_wanted:
                return self._sampling.output(frame.branches)
            return self._taps.add_to(frame.branches, frame.result())
        except (ProtocolError, UsageError) as error:
            self._discard(frame)
            return error

    def _discard(self, frame: SessionFrame) -> None:
        """Remove a frame's tokens from its session's tree, which may then be given the same frame again."""
        tree, ids = frame.branches, frame.arrival.ids
        tree.waiting = []
        self._planner.free(tree, ids)
        tree.highest = min(tree.highest, ids[0] - 1)


def with_retries(
    batch: Sequence[TreeRows], compute: Callable[[Sequence[TreeRows]], Iterator[Results]], clean: Callable[[], None]
) -> Iterator[Results]:
    """Yield what `compute` yields for a batch. After a failed pass, `clean` the context and compute the other frames again.

    After an overflow they run singly: llama.cpp masks by multiplying with 0, so one session's NaN reaches all rows of its pass.
    """
    done = 0
    try:
        for results in compute(batch):
            done += len(results)
            yield results
    except InputsMissing as error:
        yield [error]
    except PassTooLarge as error:
        for kv_cache in error.damaged:
            kv_cache.close()
        clean()
        if error.can_shrink:
            yield from with_retries(batch[done:], compute, clean)
        else:
            yield [OutOfCapacity(ErrorText.of(error)) for _ in batch[done:]]
    except UnsupportedModel as error:
        clean()
        if len(batch) == 1:
            yield [error]
            return
        for rows in batch[done:]:
            yield from with_retries([rows], compute, clean)
