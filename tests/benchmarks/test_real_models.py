"""The benchmark of real models, with the embedded pair in their place."""

import gzip
import json
from dataclasses import replace

import pytest

from benchmarks.baselines.llama_rpc import timed_answer, timed_rounds
from benchmarks.real_models import main
from benchmarks.real_models.model_files import model_file
from benchmarks.real_models.prompts import read_texts
from benchmarks.real_models.results import OFF, Measurement, Mode, Timing, divergences, read_measurements, summarise
from dsd_core.errors import DsdError, UsageError
from dsd_engine.weights import toy_model

pytestmark = pytest.mark.faults("benchmarks")

QUESTIONS = ("Tom has 3 apples and buys 4. How many has he?", "What is 2 + 3?", "Ann reads 5 pages a day. How many in 6 days?")


def lines(*records):
    return "".join(json.dumps(record) + "\n" for record in records)


async def run(directory, arguments):
    files = ["--target", toy_model.TARGET, "--drafter", toy_model.DRAFTER, "--data", directory, "--out", directory]
    await main([*arguments.split(), *map(str, files), "--datasets", "gsm8k", "--prompts", "2", "--tokens", "10"])


async def test_every_mode_gives_the_same_text_and_is_plotted(tmp_path, capsys):
    (tmp_path / "test.jsonl").write_text(lines(*({"question": question} for question in QUESTIONS)))
    await run(tmp_path, "live report plot --temperatures 0.7 --delays 1 --modes off,blocking,default --clients cold,warm")
    assert capsys.readouterr().out.count("Same text in every mode and at every delay: 2 of 2") == 2
    rows = summarise(read_measurements(next(tmp_path.glob("*drafted*.jsonl"))))
    assert {str(row.mode): row.requests for row in rows} == {"off": 2, "blocking k=3": 2, "default": 2, "default warm": 2}
    assert "DSD, streaming (the default)" in next(tmp_path.glob("*.svg")).read_text()


def measured(mode, index, tpot_ms, ttft_ms=100.0, tokens=(1, 2, 3, 4)):
    return Measurement(10, mode, "gsm8k", index, 0.0, Timing(ttft_ms, tpot_ms, 2, tokens))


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


def test_rpc_decoding_is_timed_from_the_first_token_after_the_prompts_echo():
    printed = [(10.0, b"\n\nHi"), (10.1, b" you\n"), (13.0, b"a"), (13.5, b"bc"), (15.0, b"de\n\n")]
    answer = timed_answer(printed, "Hi you\n", 5)
    assert (answer.ttft_seconds, answer.tpot_seconds, answer.text.strip()) == (3.0, 0.5, "abcde")
    with pytest.raises(DsdError, match="did not print the prompt"):
        timed_answer(printed, "Another prompt", 5)


@pytest.mark.parametrize(("tokens", "counted", "seconds"), [(4, 6, 1.0), (7, 7, 4.0), (99, 7, 4.0)])
def test_rpc_speculation_is_timed_in_whole_rounds_and_without_its_teardown(tokens, counted, seconds):
    draft = b"\x1b[36mx\x1b[37m"
    printed = [(10.0, b"Hi"), (13.0, draft + b"a"), (14.0, 2 * draft), (14.0, draft + b"b"), (17.0, b"c"), (20.0, b"\n\n")]
    answer = timed_rounds(printed, "Hi", tokens)
    assert (answer.text, answer.ttft_seconds, answer.tpot_seconds) == ("xaxxxbc"[:counted], 3.0, seconds / (counted - 1))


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
    assert not list(tmp_path.glob("*drafted*"))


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
