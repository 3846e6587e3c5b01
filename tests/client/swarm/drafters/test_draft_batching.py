"""The waiting requests to a PyTorch draft model share each level's pass."""

import asyncio
import threading
from contextlib import closing

import pytest
import torch

from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.drafters.local import DraftModelSource
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.pytorch.span import Span
from tests.conftest import LAYERS

PROMPTS = [[5, 6, 7], [9, 3, 4, 8, 12], [20, 21], [30, 11, 2, 40]]
STEPS = [3, 1, 3, 2]


class Sessions:
    """Four prefilled sessions of one draft model. `passes` lists the sessions of each later pass."""

    async def open(self, model, thread, monkeypatch):
        span = Span.load(model.source, range(LAYERS), device="cpu")
        source, forward = DraftModelSource(model.source, span, thread), span.forward
        self.thread, self.passes = thread, []
        self.drafters = [await source.open(ChoiceRule(SamplingParams(seed=0)), 100) for _ in PROMPTS]
        for drafter, prompt in zip(self.drafters, PROMPTS, strict=True):
            await drafter.propose(Contexts.after(*prompt[:-1]), steps=1, candidates=1)
        monkeypatch.setattr(span, "forward", lambda batch: (self.passes.append(len(batch)), forward(batch))[1])
        return self

    async def ask_all(self, meanwhile=lambda asking: None):
        """Queue a request of each session behind a busy thread, and return the drafted tokens or the error of each."""
        go_on = threading.Event()
        self.thread.submit(lambda: go_on.wait(10))
        asking = [
            asyncio.create_task(drafter.propose(Contexts.after(*prompt), steps=steps, candidates=1))
            for drafter, prompt, steps in zip(self.drafters, PROMPTS, STEPS, strict=True)
        ]
        await asyncio.sleep(0)
        meanwhile(asking)
        go_on.set()
        found = await asyncio.gather(*asking, return_exceptions=True)
        return [each if isinstance(each, BaseException) else [draft.token for draft in each[0][0]] for each in found]


@pytest.fixture
async def sessions(drafter, monkeypatch):
    with closing(ComputeThread("drafter")) as thread:
        yield await Sessions().open(drafter, thread, monkeypatch)


@pytest.fixture
async def alone(drafter, monkeypatch):
    """The drafts of each request if it is the only one."""
    with closing(ComputeThread("drafter")) as thread:
        own = await Sessions().open(drafter, thread, monkeypatch)
        asked = zip(own.drafters, PROMPTS, STEPS, strict=True)
        found = [await each.propose(Contexts.after(*prompt), steps=steps, candidates=1) for each, prompt, steps in asked]
        assert own.passes == [1] * sum(STEPS)
        return [[draft.token for draft in proposals[0][0]] for proposals in found]


async def test_waiting_requests_share_each_level_and_get_their_own_drafts(sessions, alone):
    assert await sessions.ask_all() == alone
    assert sessions.passes == [4, 3, 2]


@pytest.mark.parametrize("cancelled", [0, 2])
async def test_a_cancelled_request_leaves_the_others_their_drafts(sessions, alone, cancelled):
    found = await sessions.ask_all(lambda asking: asking[cancelled].cancel())
    assert isinstance(found.pop(cancelled), asyncio.CancelledError)
    assert found == alone[:cancelled] + alone[cancelled + 1 :]


@pytest.mark.parametrize("broken", [0, 2])
async def test_a_session_whose_rows_fail_prefills_again_without_the_others(sessions, alone, broken):
    for _, values in sessions.drafters[broken]._made._session.model._kv_cache._layers:
        values.fill_(torch.nan)
    assert await sessions.ask_all() == alone
