"""The benchmark of real models, with the embedded pair in their place."""

import asyncio
import gzip
import json
from dataclasses import replace
from statistics import mean

import numpy as np
import pytest

from benchmarks.baselines.llama_rpc import timed_answer
from benchmarks.real_models import costs, main, overhead
from benchmarks.real_models.costs import GPU_LIKE, NO_OVERHEAD, Costs, Overhead
from benchmarks.real_models.model_files import model_file
from benchmarks.real_models.prompts import read_texts
from benchmarks.real_models.recorded_drafter import RecordedDrafter
from benchmarks.real_models.recording import DraftScores, read_recording
from benchmarks.real_models.replay import ClientState, Pipeline, ReplayWorld, replay
from benchmarks.real_models.report import print_replay_errors, print_report
from benchmarks.real_models.results import OFF, Measurement, Mode, Timing, divergences, read_measurements, summarise
from dsd_core import embedded
from dsd_core.decoding.choice.coupling import scores
from dsd_core.decoding.choice.sampling import SamplingParams
from dsd_core.decoding.choice.target import NO_HISTORY
from dsd_core.decoding.drafting.belief import Sharpness
from dsd_core.errors import DsdError, UsageError

pytestmark = pytest.mark.faults("benchmarks")

QUESTIONS = ("Tom has 3 apples and buys 4. How many has he?", "What is 2 + 3?", "Ann reads 5 pages a day. How many in 6 days?")


def lines(*records):
    return "".join(json.dumps(record) + "\n" for record in records)


async def run(directory, arguments):
    files = ["--target", embedded.TARGET, "--drafter", embedded.DRAFTER, "--data", directory, "--out", directory]
    await main([*map(str, files), *f"--datasets gsm8k --prompts 2 --tokens 10 --lookaheads 2 {arguments}".split()])


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    directory = tmp_path_factory.mktemp("real_models")
    (directory / "test.jsonl").write_text(lines(*({"question": question} for question in QUESTIONS)))
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(run(directory, "record --temperatures 0.7"))
    return directory


@pytest.fixture
def requests(directory):
    return read_recording(next(directory.glob("*.recording.jsonl")))


async def test_live_and_replayed_modes_give_the_recorded_text(directory, requests, capsys, monkeypatch):
    monkeypatch.setattr(costs, "REPEATS", 1)
    monkeypatch.setattr(overhead, "REPEATS", 1)
    await run(directory, "--temperatures 0.7 --delays 1 --modes off,blocking,default")
    printed = capsys.readouterr()
    assert "recorded" not in printed.err, "an existing recording is reused"
    assert "Same text in every mode and at every delay: 2 of 2" in printed.out
    assert "1 ms, default: the replayed TPOT is off by" in printed.out
    measured = Costs.read(next(directory.glob("*.costs.json"))).overhead
    assert min(measured.step_seconds, *measured.greedy_seconds, *measured.sampled_seconds) > 0
    measurements = read_measurements(next(directory.glob("*.results.jsonl")))
    for setting in ("live", "cpu", "gpu", "shared"):
        rows = summarise(each for each in measurements if each.setting == setting)
        assert {str(row.mode): row.requests for row in rows} == {"off": 2, "blocking k=2": 2, "default": 2, "default warm": 2}
    assert all(tuple(each.timing.tokens) == requests[each.index].answer for each in measurements)
    plot = next(directory.glob("*.svg")).read_text()
    assert all(label in plot for label in ("Live", "Replayed", "assumed GPU-like costs"))


@pytest.mark.parametrize(
    ("charged", "added_ms"),
    [
        (NO_OVERHEAD, 0),
        (replace(NO_OVERHEAD, hop_seconds=2e-3), 8),
        (replace(NO_OVERHEAD, step_seconds=3e-3), 3),
        (Overhead(0.0, 0.0, (1e-3, 2e-3), (5e-3, 7e-3)), 5),
    ],
)
def test_replayed_plain_decoding_takes_one_round_trip_and_its_overhead_per_token(requests, charged, added_ms):
    timing = ReplayWorld(requests[0], Pipeline(replace(GPU_LIKE, overhead=charged), 50), OFF, ClientState(None)).answer()
    assert timing.tpot_ms == pytest.approx(4 * 50 + 3 * 5.25 + added_ms)


def test_a_replayed_lone_node_hides_a_short_round_trip_behind_its_next_pass(requests):
    world = ReplayWorld(requests[0], Pipeline(Costs(GPU_LIKE.stages[:1], None, NO_OVERHEAD), 2), OFF, ClientState(None))
    world.answer()
    assert 1000 * (world.committed_at[-1] - world.committed_at[-2]) == pytest.approx(5.25)


@pytest.mark.parametrize("name", ["recall", "ngram"])
def test_a_warm_client_has_served_other_prompts_only(requests, name):
    pipeline, mode = Pipeline(GPU_LIKE, 50), Mode(name, is_warm=True)
    for (request, timing), other in zip(replay(requests, pipeline, mode, None), reversed(requests), strict=True):
        client = ClientState(None)
        ReplayWorld(other, pipeline, mode, client).answer()
        assert timing == ReplayWorld(request, pipeline, mode, client).answer()


def test_confidence_does_not_reveal_an_unrecorded_branch(requests):
    def confidence(rows):
        return mean(Sharpness().believe(row.scores(), 1.0).confidences[0] for row in rows)

    drafter = RecordedDrafter(requests[0], GPU_LIKE.drafter, Sharpness(), 512)
    borrowed = [drafter.scores_after((7, token)) for token in range(500)]
    assert confidence(borrowed) == pytest.approx(confidence(requests[0].drafts.values()), abs=0.05)


@pytest.mark.parametrize("temperature", [0.0, 0.7])
def test_recorded_scores_keep_the_drafters_confidences(temperature):
    logits = 3 * np.random.default_rng(1).standard_normal(5000, dtype=np.float32)
    perturbed = scores(logits, NO_HISTORY, SamplingParams(temperature=temperature, seed=1), position=3)
    real = Sharpness().believe(perturbed, temperature)
    replayed = Sharpness().believe(DraftScores.summarise(perturbed, temperature).scores(), 1.0)
    assert replayed.tokens == real.tokens
    assert replayed.confidences == pytest.approx(real.confidences, abs=1e-3)


def measured(mode, index, tpot_ms, ttft_ms=100.0, tokens=(1, 2, 3, 4)):
    return Measurement("live", 10, mode, "gsm8k", index, 0.0, Timing(ttft_ms, tpot_ms, 2, tokens))


def test_ratios_are_geometric_means_of_paired_requests():
    tpots = {OFF: (80, 40, 999), Mode("blocking", 1): (5, 500), Mode("blocking", 3): (20, 40)}
    baselines = [measured(mode, index, tpot) for mode in tpots for index, tpot in enumerate(tpots[mode])]
    _, blocking, default = summarise([*baselines, measured(Mode("default"), 0, 10, 400), measured(Mode("default"), 1, 80)])
    assert blocking.mode.lookahead == 3
    figures = default.speedup, default.over_blocking, default.worst_speedup, default.ttft_ratio, default.wasted_rows
    assert figures == pytest.approx((2, 1, 0.5, 2, 0.5))


def test_the_baseline_is_the_faster_of_the_rpc_modes():
    tpots = {Mode("rpc"): 90, Mode("rpc", 3): 60, Mode("default"): 40}
    rows = summarise(measured(mode, 0, tpot) for mode, tpot in tpots.items())
    assert {str(row.mode): row.over_rpc for row in rows} == pytest.approx({"default": 1.5, "rpc": 2 / 3, "rpc k=3": 1})


def test_adaptive_modes_are_compared_with_their_exact_ones_and_may_change_the_text(capsys):
    exact, adaptive = Mode("blocking", 5), Mode("blocking", 5, is_adaptive=True)
    print_report("", [measured(OFF, 0, 99), measured(exact, 0, 60), measured(adaptive, 0, 40, tokens=(7, 8))])
    printed = capsys.readouterr().out
    assert "blocking k=5 adaptive is 1.50 times as fast as exact" in printed
    assert "at every delay: 1 of 1" in printed


def test_a_replays_error_is_relative_to_the_live_result_of_the_same_request(capsys):
    live = [measured(OFF, 0, 100), measured(Mode("default"), 0, 50), measured(Mode("default"), 1, 999)]
    replayed = [replace(each, setting="cpu") for each in (measured(OFF, 0, 90), measured(Mode("default"), 0, 30))]
    print_replay_errors([*live, *replayed], "cpu")
    assert "default: the replayed TPOT is off by -40%, its speed-up by +50%" in capsys.readouterr().out


def test_rpc_decoding_is_timed_from_the_first_token_after_the_prompts_echo():
    printed = [(10.0, b"\n\nHi"), (10.1, b" you\n"), (13.0, b"a"), (13.5, b"bc"), (15.0, b"de\n\n")]
    answer = timed_answer(printed, "Hi you\n", 5)
    assert (answer.ttft_seconds, answer.tpot_seconds, answer.text.strip()) == (3.0, 0.5, "abcde")
    with pytest.raises(DsdError, match="did not print the prompt"):
        timed_answer(printed, "Another prompt", 5)


def test_a_different_text_is_reported_and_a_shortened_one_is_not():
    different = measured(Mode("default"), 0, 1, tokens=(1, 2, 9, 4))
    shortened = replace(measured(OFF, 0, 1, tokens=(1, 2)), delay_ms=50)
    assert divergences([different, shortened, measured(OFF, 0, 1)]) == [(different, 2)]


def test_upstream_files_are_read(tmp_path):
    (tmp_path / "HumanEval.jsonl.gz").write_bytes(gzip.compress(lines({"task_id": "0", "prompt": "def f():\n"}).encode()))
    questions = [("writing", "a"), ("writing", "b"), ("math", "c")]
    (tmp_path / "question.jsonl").write_text(lines(*({"category": kind, "turns": [text, "z"]} for kind, text in questions)))
    assert read_texts(tmp_path, "humaneval") == ["def f():\n"]
    assert read_texts(tmp_path, "mt_bench") == ["a", "c", "b"]


@pytest.mark.parametrize("content", [None, b"<html>", b'{"answer": "4"}', b"\xff\x00\xfe"])
async def test_bad_data_is_refused_with_its_source(tmp_path, content):
    if content is not None:
        (tmp_path / "test.jsonl").write_bytes(content)
    with pytest.raises(SystemExit, match="grade-school-math"):
        await run(tmp_path, "")
    assert not list(tmp_path.glob("*.recording.jsonl"))


def test_a_failed_quantisation_leaves_no_file_to_reuse(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "model-F16.gguf").touch()
    with pytest.raises(UsageError, match="not on PATH"):
        model_file(tmp_path, "model-Q8_0")
    program = tmp_path / "llama-quantize"
    program.write_text('#!/bin/sh\necho half > "$2"; echo disk full >&2; exit 1\n')
    program.chmod(0o755)
    with pytest.raises(UsageError, match="disk full"):
        model_file(tmp_path, "model-Q8_0")
    assert not list(tmp_path.glob("model-Q8_0*"))
