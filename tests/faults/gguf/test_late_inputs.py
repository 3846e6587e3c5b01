"""Frames that travel ahead of their inputs, between real workers. They change no answer, and cost no cache."""

import asyncio
import time
from dataclasses import replace
from itertools import count

import pytest
import pytest_asyncio

from dsd_core.speculation.events import FinishReason
from dsd_core.speculation.frames import FrameAhead
from dsd_engine.llama_cpp.native import library
from dsd_engine.model.late_inputs import MAX_WAIT_SECONDS
from dsd_node.stage import late_frames
from tests.conftest import eventually
from tests.engine.llama_cpp.heads.tiny_heads import SPANS, TEXT
from tests.faults.gguf.source_build import library_1_0
from tests.gguf_swarm.linked_swarm import (
    CALL,
    HEAD,
    MODES,
    PENALISED,
    PLAIN,
    PROMPT,
    SAMPLED,
    TOKENS,
    changed_frames,
    holding_frame,
    linked,
)


@pytest.fixture(scope="module", autouse=True)
def snapshots():
    """Only llama.cpp 1.0 rolls a hybrid's drafts back."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(library.VARIABLE, str(library_1_0()))
        yield


@pytest_asyncio.fixture(scope="module", loop_scope="session", params=["mtp-qwen35", "mtp-glm4moe"])
async def rig(request, snapshots, tmp_path_factory):
    async with linked(request.param, (range(4), SPANS[-1]), tmp_path_factory.mktemp("late")) as opened:
        yield opened


@MODES
@pytest.mark.parametrize("asked", [CALL, SAMPLED, PENALISED, {}], ids=["call", "sampled", "penalised", "greedy"])
async def test_the_answer_is_the_same_and_takes_no_further_pass(rig, mode, asked):
    start = await rig.passes()
    expected = await rig.ordinary(**mode, **asked)
    middle = await rig.passes()
    result = await rig.generate(**mode, **asked)
    assert result.token_ids == expected.token_ids
    assert result.stats.late_frames > result.stats.frames / 2
    if result.stats.frames == expected.stats.frames:
        for before, between, after in zip(start, middle, await rig.passes(), strict=True):
            assert after - between <= between - before + 1  # The prefill's chunks follow the clock.


@MODES
async def test_the_next_turn_is_cached_to_the_end_of_the_answer(rig, mode):
    options = {**mode, "caller": mode["speculation"]}
    first = await rig.generate(**options, **CALL)
    assert first.finish_reason is FinishReason.STOP
    assert first.stats.late_frames
    second = await rig.generate([*PROMPT, *first.token_ids, *TEXT[:5]], max_new_tokens=1, **options)
    assert second.stats.cached_tokens >= len(PROMPT) + len(first.token_ids) - 1


@MODES
async def test_inputs_that_differ_from_the_clients_tokens_void_the_frame_on_every_stage(rig, mode):
    """The client's fifth frame has another first token than the last stage has supplied."""
    mode = mode | {"candidates": 1}  # With trees, the fifth ordinary frame would begin at another position.

    def another_token():
        frames = count()

        def change(frame):
            if frame.nodes and frame.keep > len(PROMPT) and next(frames) == 4:
                return replace(frame, nodes=(replace(frame.nodes[0], token=frame.nodes[0].token ^ 1), *frame.nodes[1:]))
            return frame

        return changed_frames(change)

    with another_token():
        expected = await rig.ordinary(**mode, **SAMPLED)
    assert expected.token_ids != (await rig.ordinary(**mode, **SAMPLED)).token_ids
    with another_token():
        result = await rig.generate(**mode, **SAMPLED)
    assert result.token_ids == expected.token_ids
    assert 3 < result.stats.late_frames < result.stats.frames - 1


@MODES
async def test_other_jobs_release_a_waiting_worker_and_cost_the_session_no_replay(rig, mode, monkeypatch):
    expected, begin, jobs = await rig.ordinary(**mode, **SAMPLED), late_frames.LateFrames.begin, []

    def begin_and_disturb(self, tree, ahead):
        has_begun = begin(self, tree, ahead)
        if has_begun and ahead.first % 3 == self._scheduler.span.starts:
            self._scheduler.release_waiting()
            jobs.append(ahead)
        return has_begun

    monkeypatch.setattr(late_frames.LateFrames, "begin", begin_and_disturb)
    before = await rig.passes()
    result = await rig.generate(**mode, **SAMPLED)
    assert jobs
    assert result.token_ids == expected.token_ids
    assert all(after - start <= result.stats.frames + 5 for start, after in zip(before, await rig.passes(), strict=True))


async def test_background_jobs_let_a_waiting_frame_get_its_inputs_first(rig, monkeypatch):
    undisturbed, begin, jobs = await rig.generate(**HEAD, **SAMPLED), late_frames.LateFrames.begin, []

    async def in_background(scheduler):
        await scheduler.after_late_inputs()
        await scheduler.run(lambda: None)

    def begin_beside_a_job(self, tree, ahead):
        if has_begun := begin(self, tree, ahead):
            jobs.append(asyncio.create_task(in_background(self._scheduler)))
        return has_begun

    monkeypatch.setattr(late_frames.LateFrames, "begin", begin_beside_a_job)
    result = await rig.generate(**HEAD, **SAMPLED)
    await asyncio.gather(*jobs)
    assert result.token_ids == undisturbed.token_ids
    assert result.stats.late_frames > result.stats.frames / 2


async def test_a_second_request_is_served_while_a_worker_waits_for_inputs_that_never_come(rig, monkeypatch):
    expected = await rig.ordinary(**PLAIN, **SAMPLED)
    other = await rig.ordinary(TEXT[300:310], **PLAIN)
    worker, releases = rig.swarm.nodes[0].engine.span.linking_worker, []
    release, hold = worker.release, holding_frame(1)
    monkeypatch.setattr(worker, "release", lambda wait: (releases.append(wait), release(wait)))

    def never_fed(frame):
        return hold(frame) and replace(frame, feeds_next=False)

    with changed_frames(never_fed) as held:
        answer = asyncio.create_task(rig.generate(**PLAIN, **SAMPLED))
        await eventually(lambda: held)
    await rig.until_waiting(0)
    assert (await rig.generate(TEXT[300:310], **PLAIN)).token_ids == other.token_ids
    assert releases
    held.pop()()
    assert (await answer).token_ids == expected.token_ids


@MODES
async def test_a_suspended_client_goes_on_without_a_replay_after_the_workers_deadline(rig, mode, monkeypatch):
    monkeypatch.setattr("dsd_core.speculation.round_clock.MIN_ROUND_TIMEOUT_SECONDS", 60.0)  # While suspended, it sees none.
    expected = await rig.ordinary(**mode, **SAMPLED)
    before = await rig.passes()
    with changed_frames(holding_frame(4)) as held:
        answer = asyncio.create_task(rig.generate(**mode, **SAMPLED))
        await eventually(lambda: held)
        await asyncio.sleep(MAX_WAIT_SECONDS + 0.5)
        await eventually(lambda: not any(node.engine._is_busy for node in rig.swarm.nodes))
        held.pop()()
        result = await answer
    assert (result.token_ids, result.stats.reroutes) == (expected.token_ids, 0)
    assert all(after - start <= result.stats.frames + 5 for start, after in zip(before, await rig.passes(), strict=True))


async def test_a_wait_counts_toward_no_cost_curve(rig, monkeypatch):
    last, timed = rig.swarm.nodes[-1].engine, []
    monkeypatch.setattr(last.costs, "add_pass", lambda rows, seconds: timed.append(seconds))
    waited, begin = [], late_frames.LateFrames.begin

    def begin_late(self, tree, ahead):
        """The first stage dawdles, so the last one waits."""
        if self._scheduler.span.starts and not waited:
            waited.append(asyncio.ensure_future(self._scheduler._thread.submit(lambda: time.sleep(0.6))))
        return begin(self, tree, ahead)

    monkeypatch.setattr(late_frames.LateFrames, "begin", begin_late)
    result = await rig.generate(**PLAIN, max_new_tokens=4)
    assert result.stats.late_frames
    assert 0 < max(timed) < 0.5


@pytest.mark.parametrize("ahead", [FrameAhead(9999, 10_000, 1), FrameAhead(1, 5000, 9), FrameAhead(0, 1, 3)], ids=str)
async def test_a_false_announcement_changes_no_answer(rig, ahead):
    expected = await rig.ordinary(**PLAIN, **SAMPLED)
    with changed_frames(lambda frame: replace(frame, following=ahead) if frame.following else frame):
        assert (await rig.generate(**PLAIN, **SAMPLED)).token_ids == expected.token_ids


@MODES
async def test_a_link_that_breaks_in_an_answer_changes_no_token_and_is_made_again(rig, mode):
    expected, (first, last) = await rig.ordinary(**mode, **SAMPLED), rig.swarm.nodes
    own_links, frames = first.service.worker_links, count()

    def break_link(frame):
        if next(frames) == 8:
            own_links.report_broken(last.peer, own_links.link_to(last.peer))
        return frame

    with changed_frames(break_link):
        result = await rig.generate(**mode, **SAMPLED)
    assert (result.token_ids, result.stats.reroutes) == (expected.token_ids, 0)
    await rig.link()
    assert (await rig.generate(**mode, **SAMPLED)).stats.late_frames


@MODES
async def test_workers_that_dial_at_once_in_every_answer_end_with_one_link_and_change_no_token(rig, mode):
    expected, (first, last) = await rig.ordinary(**mode, **SAMPLED), rig.swarm.nodes
    ends = [(first.service.worker_links, last.peer), (last.service.worker_links, first.peer)]
    for _ in range(4):
        for links, peer in ends:
            links.report_broken(peer, links.link_to(peer))
        result = await rig.generate(**mode, **SAMPLED)
        assert (result.token_ids, result.stats.reroutes) == (expected.token_ids, 0)
        await eventually(lambda: all(links.link_to(peer) and not links._tasks for links, peer in ends))
        assert [len(node.engine.span.linking_worker._control.up) for node in rig.swarm.nodes] == [1, 1]


async def test_the_status_says_why_the_latest_answer_had_no_late_inputs(rig, monkeypatch):
    result = await rig.generate(**PLAIN)
    assert (await rig.status()).startswith(f"late inputs are on: {result.stats.late_frames} of the latest answer's 39 frames")
    await rig.ordinary(**PLAIN)
    assert "because its client did not ask for them" in await rig.status()
    await asyncio.gather(*[rig.generate(**PLAIN) for _ in range(3)])
    assert "because other requests ran at the same time" in await rig.status()
    with changed_frames(lambda frame: replace(frame, feeds_next=False, following=None)):
        await rig.generate(**PLAIN)
    assert "because its schedule counted on" in await rig.status()
    with monkeypatch.context() as patch:
        patch.setattr(late_frames, "MAX_OVERTAKEN_FRAMES", TOKENS)
        with changed_frames(lambda frame: replace(frame, feeds_next=False)):
            await rig.generate(**PLAIN)
    assert "because the workers' link did not deliver them" in await rig.status()


async def test_sessions_that_decode_together_send_nothing_ahead_and_get_their_own_answers(rig):
    prompts = [TEXT[start : start + 20] for start in (0, 200, 400)]
    expected = [(await rig.ordinary(prompt, **PLAIN, **SAMPLED)).token_ids for prompt in prompts]
    results = await asyncio.gather(*[rig.generate(prompt, **PLAIN, **SAMPLED) for prompt in prompts])
    assert [result.token_ids for result in results] == expected
    assert sum(result.stats.late_frames for result in results) < TOKENS / 2


@pytest.mark.parametrize("case", ["mtp-glm4moe", "mtp-qwen35"])
async def test_three_stages_form_a_ring(case, tmp_path):
    async with linked(case, SPANS, tmp_path) as rig:
        for mode in (PLAIN, HEAD, {}):
            result = await rig.generate(**mode, **SAMPLED)
            assert result.token_ids == (await rig.ordinary(**mode, **SAMPLED)).token_ids
            assert result.stats.late_frames > result.stats.frames / 2 or not mode


@MODES
@pytest.mark.parametrize("lost", [0, 1], ids=["first", "last"])
async def test_an_answer_with_frames_sent_ahead_fails_over_and_frees_the_stage_that_waits(mode, lost, tmp_path):
    halves = range(4), SPANS[-1]
    async with linked("mtp-qwen35", (*halves, halves[lost]), tmp_path) as rig:
        expected, nodes = await rig.ordinary(**mode, **SAMPLED), rig.swarm.nodes
        with changed_frames(holding_frame(4)) as held:
            answer = asyncio.create_task(rig.generate(**mode, **SAMPLED))
            await eventually(lambda: held)
            await next(node for node in nodes if node.sessions and node.engine.span.layers == halves[lost]).kill()
            result = await answer
        assert (result.token_ids, result.stats.reroutes) == (expected.token_ids, 1)
        assert result.stats.late_frames
        await eventually(lambda: not any(node.sessions or node.engine._is_busy for node in nodes if not node.stopped))


async def test_a_head_that_taps_earlier_stages_keeps_the_ordinary_path(tmp_path):
    async with linked("eagle3-llama", SPANS, tmp_path) as rig:
        assert (await rig.generate(**PLAIN)).stats.late_frames
        assert not (await rig.generate(**HEAD)).stats.late_frames
        assert "off while the draft head is in use" in await rig.status()
