"""The cost of a decode round to the hosts of two stages of a hybrid, in counts. A fast GPU waits for most of this work."""

import asyncio
import math
import os
import sys
import threading
from collections import Counter
from itertools import groupby, pairwise
from pathlib import Path
from statistics import median
from textwrap import dedent

import pytest
import pytest_asyncio

import dsd_core
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.schedules import replanning
from dsd_engine.llama_cpp.ipc import process
from dsd_node.uplink import links
from tests.conftest import InProcessSwarm
from tests.engine.llama_cpp.heads.tiny_heads import SPANS, TEXT, headed_model
from tests.swarm_client import swarm_client

SOURCE = str(Path(dsd_core.__file__).parents[1] / "dsd_")
WARM_UP_ROUNDS, ROUNDS = 6, 16
FRAME_STEPS = {
    "frame_from_wire", "Scheduler._start_batch", "run_pass", "BatchFrames._result", "ServedSession._forward",
    "Downstream._write", "VerdictOutbox.read",
}  # fmt: skip
"""The functions through which a frame goes within a node. It leaves in one of the last two."""
COUNTING_WORKER = """
    import os, sys
    log = os.open(os.path.join({folder!r}, f"{{os.getpid()}}.calls"), os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def on_event(frame, event, _):
        if event == "call" and {source!r} in frame.f_code.co_filename:
            os.write(log, b"\\n." if frame.f_code.co_qualname == "_Handlers.handle" else b".")

    sys.setprofile(on_event)
"""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def rig(tmp_path_factory):
    """The model, its stages, and a folder where each worker logs a line per request, with a byte per call."""
    folder, swarm = tmp_path_factory.mktemp("round"), InProcessSwarm()
    (folder / "sitecustomize.py").write_text(dedent(COUNTING_WORKER.format(folder=str(folder), source=SOURCE)))
    with headed_model("mtp-qwen35", folder, deterministic=False) as model:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
            await swarm.start(model, range(SPANS[-1].start))
            await swarm.start(model, SPANS[-1], head=True)
        yield model, swarm, folder
        await swarm.stop()


def calls_of_workers(folder):
    """Return the sum of each worker's calls in a typical request. A head drafts beside the stages, so only they can tell."""
    logs = [log.read_bytes().split() for log in folder.glob("*.calls")]
    return sum(median(map(len, requests)) for requests in logs if len(requests) >= ROUNDS)


async def per_round(rig, monkeypatch, **options):
    """Return a round's calls of DSD's functions by where they run, and the messages to the workers by kind."""
    model, swarm, folder = rig
    counts, at_frames, write = Counter(), [], process.write

    def counting(place):
        def on_event(frame, event, _):
            if event == "call" and frame.f_code.co_filename.startswith(SOURCE):
                counts[place] += 1
                if frame.f_code.co_name == "verdicts_to_wire":
                    at_frames.append(counts.copy())

        return on_event

    def counted_write(stream, message):
        counts[message.kind] += 1
        write(stream, message)

    async def time_lan(_):
        return 0.0, False

    monkeypatch.setattr(links, "_time_link", time_lan)  # On a busy machine loopback seems long, and would be striped.
    monkeypatch.setattr(replanning, "MIN_PLAN_SECONDS", math.inf)  # Plans are due by the clock, so slow rounds have more.
    monkeypatch.setattr(process, "write", counted_write)
    for log in folder.glob("*.calls"):
        log.write_bytes(b"")
    for node in swarm.nodes:
        await node.engine.run(lambda: sys.setprofile(counting("compute threads")))
    tokens = (WARM_UP_ROUNDS + ROUNDS + 2) * (1 + options.get("lookahead", 0))
    sampling = SamplingParams(temperature=1.0, top_p=0.95, seed=1)
    async with swarm_client(swarm.addresses, str(model), audit=None) as client:
        sys.setprofile(counting("event loops"))
        try:
            await client.generate(TEXT[:8], max_new_tokens=tokens, sampling=sampling, **options)
        finally:
            sys.setprofile(None)
    rounds = [after - before for before, after in pairwise(at_frames[WARM_UP_ROUNDS : WARM_UP_ROUNDS + ROUNDS + 1])]
    typical = Counter({name: median(each[name] for each in rounds) for name in at_frames[-1]})
    typical["event loops"] = min(each["event loops"] for each in rounds)  # Other tests' swarms have timers on this loop.
    typical["workers"] = calls_of_workers(folder)
    return dict(+typical)


@pytest.mark.faults("gguf")
async def test_a_hybrids_probe_is_one_pass_like_a_round(rig):
    engine = rig[1].nodes[0].engine
    before = await engine.run(engine.span.graph_counts)
    await engine.probe(16)
    assert (await engine.run(engine.span.graph_counts)).passes == before.passes + 1


async def test_a_plain_round_takes_one_request_per_stage_and_few_calls(rig, monkeypatch):
    counts = await per_round(rig, monkeypatch, speculation="off")
    assert counts.pop("event loops") + counts.pop("compute threads") < 950
    assert 0 < counts.pop("workers") < 140
    assert counts == {"compute": 1, "sample": 1, "readout": 1}


@pytest.mark.faults("gguf")
async def test_the_heads_steps_take_no_further_request_and_few_calls(rig, monkeypatch):
    counts = await per_round(rig, monkeypatch, speculation="blocking", lookahead=3, head_drafts="only")
    assert counts.pop("event loops") + counts.pop("compute threads") < 1430
    assert 0 < counts.pop("workers") < 430
    assert counts == {"compute": 1, "sample": 1, "readout": 1}


async def holders_of_frames(rig, monkeypatch, **options):
    """Return the tasks, threads and workers that have held each frame of an answer in turn, by the step where it has left."""
    model, swarm, _ = rig
    left, loop_thread = {"Downstream._write": [], "VerdictOutbox.read": []}, threading.current_thread()
    steps, holders = [], []

    def on_event(frame, event, _):
        step = frame.f_code.co_qualname
        if event != "call" or step not in FRAME_STEPS or not (steps or step == "frame_from_wire"):
            return
        if step in left and "ServedSession._forward" not in steps:  # The frame before it has been written.
            return
        steps.append(step)
        thread = threading.current_thread()
        if holder := asyncio.current_task() if thread is loop_thread else thread:
            holders.append(holder)
        if step == "run_pass":
            holders.append("worker")
        if step in left:
            left[step].append([holder for holder, _ in groupby(holders)])
            steps.clear()
            holders.clear()

    async def time_lan(_):
        return 0.0, False

    monkeypatch.setattr(links, "_time_link", time_lan)
    for node in swarm.nodes:
        await node.engine.run(lambda: sys.setprofile(on_event))
    async with swarm_client(swarm.addresses, str(model), audit=None) as client:
        sys.setprofile(on_event)
        try:
            await client.generate(TEXT[:8], max_new_tokens=2 * ROUNDS, **options)
        finally:
            sys.setprofile(None)
    return left.values()


@pytest.mark.parametrize("options", [{"speculation": "off"}, {"speculation": "blocking", "head_drafts": "only"}])
async def test_a_frame_changes_hands_only_on_its_way_to_the_worker_and_back_and_to_the_verdicts(rig, monkeypatch, options):
    first_stage, last_stage = await holders_of_frames(rig, monkeypatch, **options)
    assert median(len(holders) - 1 for holders in first_stage) == 4
    assert median(len(holders) - 1 for holders in last_stage) == 5
