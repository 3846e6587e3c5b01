"""The order and size of prefill passes, on a simulated stage that computes one chunk per pass."""

from collections import deque

import pytest

from dsd_core.speculation.frames import Frame, FrameRow
from dsd_node.stage.prefill_queue import MAX_DECODE_ROWS, MAX_WAIT_SECONDS, PrefillBacklog, PrefillQueue

pytestmark = pytest.mark.quick

CHUNK = 20


def frame_of(rows, *, ends=True, all_asked=False):
    return Frame(tuple(FrameRow(row + 1, row, 0, all_asked or (ends and row == rows - 1)) for row in range(rows)), 0)


def finishing_passes(requests, *, pass_seconds=0.1, limit=1000):
    """Return the pass in which each request ends. A request is a caller and pieces, each sent when the one before has ended."""
    queue, finished, running = PrefillQueue(), {}, {}

    def send(name, now):
        caller, _ = requests[name]
        prompt = PrefillBacklog(caller)
        prompt.add(frame_of(pieces[name].popleft()), now)
        running[prompt] = name
        queue.put(prompt, name, now)

    pieces = {name: deque(sizes) for name, (_, sizes) in requests.items()}
    for name in requests:
        send(name, 0.0)
    for number in range(1, limit):
        if not queue:
            break
        now = number * pass_seconds
        prompt, name = queue.in_order(now)[0]
        queue.take({prompt: CHUNK}, now)
        prompt.rows -= CHUNK
        if prompt.rows > 0:
            queue.put(prompt, name, now)
        elif pieces[name]:
            send(name, now)
        else:
            finished[name] = number
    return finished


@pytest.mark.parametrize("callers", ["aaa", "abc"])
def test_equal_prompts_finish_one_after_another(callers):
    finished = finishing_passes({number: (caller, [2000]) for number, caller in enumerate(callers)})
    assert sorted(finished.values())[-1] == 300
    assert sum(finished.values()) / 3 < 0.75 * 300


@pytest.mark.parametrize("caller", ["a", "b"])
def test_a_short_prompt_goes_before_a_long_one_that_came_first(caller):
    assert finishing_passes({"long": ("a", [2000]), "short": (caller, [40])})["short"] == 2


@pytest.mark.parametrize("caller", ["a", "b"])
def test_a_long_prompt_finishes_beside_endless_short_ones(caller):
    endless = {number: (caller, [CHUNK] * 1000) for number in range(4)}
    assert finishing_passes({"long": ("a", [400]), **endless})["long"] <= 25 * 400 / CHUNK


def test_no_prompt_waits_long_for_its_next_chunk_on_a_slow_stage():
    queue, long, short = PrefillQueue(), PrefillBacklog("a", rows=2000), PrefillBacklog("a", rows=100)
    queue.put(long, "long", 0.0)
    queue.put(short, "short", 1.0)
    assert queue.in_order(MAX_WAIT_SECONDS - 1)[0][1] == "short"
    assert queue.in_order(MAX_WAIT_SECONDS)[0][1] == "long"


@pytest.mark.parametrize("pieces", [[[100] * 30], [[1000] * 3], [[300]] * 10], ids=["small", "large", "parallel"])
def test_a_split_request_finishes_no_earlier_than_a_whole_one(pieces):
    rival = {"rival": ("b", [2000])}
    whole = finishing_passes({**rival, "whole": ("a", [3000])})
    split = finishing_passes({**rival, **{number: ("a", sizes) for number, sizes in enumerate(pieces)}})
    assert max(split[number] for number in range(len(pieces))) == whole["whole"]
    assert split["rival"] < whole["whole"]


def test_prompts_whose_end_has_not_arrived_run_in_order_of_arrival_after_short_ones():
    queue = PrefillQueue()
    for now, (name, rows, ends) in enumerate([("first", 500, False), ("second", 64, False), ("short", 200, True)]):
        prompt = PrefillBacklog(name)
        prompt.add(frame_of(rows, ends=ends), now)
        queue.put(prompt, name, now)
    assert [name for _, name in queue.in_order(3.0)] == ["short", "first", "second"]


def test_the_first_prompt_keeps_its_place_briefly_between_chunks():
    queue, first, second = PrefillQueue(), PrefillBacklog("a", rows=100), PrefillBacklog("b", rows=900)
    queue.put(second, "second", 0.0)
    queue.expect(first, until=0.5)
    assert [queue.ready_at(now) for now in (0.1, 0.6)] == [0.5, 0.6]
    first.rows = 1000
    assert queue.ready_at(0.1) == 0.1


def test_a_prompt_that_is_sent_as_drafts_counts_as_prefill():
    backlog, drafts = PrefillBacklog("a"), frame_of(MAX_DECODE_ROWS // 2, all_asked=True)
    kinds = []
    for _ in range(3):
        backlog.add(drafts, 0.0)
        kinds.append(backlog.is_prefill(drafts))
    assert kinds == [False, False, True]


@pytest.mark.parametrize(("announced_rows", "is_prefill"), [(0, False), (1, True)])
def test_the_first_frame_of_a_scored_prompt_is_a_prefill_before_the_next_has_been_read(announced_rows, is_prefill):
    backlog, scored = PrefillBacklog("caller"), frame_of(MAX_DECODE_ROWS, all_asked=True)
    backlog.add(scored, 0.0, announced_rows)
    assert backlog.is_prefill(scored) == is_prefill


def test_the_owners_prompt_is_prefilled_before_a_shorter_one():
    queue = PrefillQueue()
    for name, rows in (("guest", 100), ("owner", 2000)):
        prompt = PrefillBacklog(name, is_owners=name == "owner")
        prompt.add(frame_of(rows), 0.0)
        queue.put(prompt, name, 0.0)
    assert [name for _, name in queue.in_order(0.0)] == ["owner", "guest"]
