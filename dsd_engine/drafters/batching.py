"""Continuous batching for a draft model in the client's process: the requests that wait share each level's forward pass.

Every request is a job of the compute thread. The running job takes the waiting requests along, so their own jobs find them
partly or wholly done. A llama.cpp drafter batches in its worker instead (`dsd_engine/llama_cpp/worker/draft_server.py`).
"""

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from dsd_core.errors import DsdError
from dsd_core.speculation.drafting.contexts import Contexts, Guesser, TimedProposals
from dsd_core.speculation.drafting.guessers import Growth, still_growing
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.model.drafter_session import DrafterSession

DRAFTER_ERRORS = (DsdError, MemoryError, RuntimeError)
"""The errors that end one session's drafter. PyTorch reports a full GPU as a RuntimeError."""


@dataclass(slots=True, eq=False)
class _Request:
    contexts: Contexts
    session: DrafterSession
    growth: Growth
    seconds: float = 0.0
    """The time of the levels that it has taken part in."""
    is_done: bool = False
    error: Exception | None = None

    @contextmanager
    def failing_alone(self) -> Iterator[None]:
        try:
            yield
        except DRAFTER_ERRORS as error:
            self.error, self.is_done = error, True

    @property
    def model_contexts(self) -> Contexts:
        return self.session.translate(self.growth.contexts)

    def can_share_a_pass(self) -> bool:
        """Return whether it wants another level, and needs no prefill, which would hold up the others."""
        model = self.session.model
        with self.failing_alone():
            return not self.is_done and model.has_kv_cache and not model.next_chunk(self.model_contexts.trunk)
        return False


class BatchedDrafter:
    """One session's `BranchDrafter`. `peers` holds its model's open ones. Only `expect` may be called from another thread."""

    def __init__(
        self, session: DrafterSession, guesser: Guesser, peers: list["BatchedDrafter"], is_awaited: Callable[[], bool]
    ) -> None:
        self._session = session
        self._guesser = guesser
        self._peers = peers
        self._is_awaited = is_awaited
        self._expected: deque[_Request] = deque()
        """The requests whose jobs are queued, oldest first."""
        peers.append(self)

    def expect(self, contexts: Contexts, *, steps: int, candidates: int, least: float) -> None:
        """Announce a call of `propose`, which other sessions' calls may then work on."""
        self._expected.append(self._request(contexts, steps, candidates, least))

    def propose(self, contexts: Contexts, *, steps: int, candidates: int, least: float = 0.0) -> TimedProposals:
        is_expected = self._expected and self._expected[0].contexts is contexts
        request = self._expected.popleft() if is_expected else self._request(contexts, steps, candidates, least)
        while not request.is_done:
            self._add_level(request)
        if request.error is not None:
            raise request.error
        return TimedProposals(request.growth.proposals, request.seconds)

    def close(self) -> None:
        if self in self._peers:
            self._peers.remove(self)
        self._guesser.close()

    def _request(self, contexts: Contexts, steps: int, candidates: int, least: float) -> _Request:
        return _Request(contexts, self._session, Growth(self._guesser, contexts, steps, candidates, least))

    def _add_level(self, own: _Request) -> None:
        began, batch = time.perf_counter(), [own]
        waiting = [peer._expected[0] for peer in self._peers if peer is not self and peer._expected]
        if waiting and own.can_share_a_pass():
            batch += [request for request in waiting if request.can_share_a_pass()]
        if len(batch) > 1:
            ModelDrafter.compute_together({request.session.model: request.model_contexts for request in batch})
        # Once this job is cancelled, every guess comes back empty. And a request that has lost its KV cache would prefill.
        batch = [each for each in batch if each is own or (self._is_awaited() and each.session.model.has_kv_cache)]
        for request in batch:
            with request.failing_alone():
                if not request.is_done:
                    request.growth.add_level()
        growing = still_growing(request.growth for request in batch if not request.is_done)
        for request in batch:
            request.seconds += time.perf_counter() - began
            request.is_done = request.growth not in growing
