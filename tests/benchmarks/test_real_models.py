"""The datasets and model files of the benchmarks on real models."""

import gzip
import json

import pytest

from benchmarks.real_models import main
from benchmarks.real_models.model_files import model_file
from benchmarks.real_models.prompts import read_texts
from dsd_core.errors import UsageError
from dsd_engine.weights import toy_model

pytestmark = pytest.mark.faults("benchmarks")

QUESTIONS = ("Tom has 3 apples and buys 4. How many has he?", "What is 2 + 3?", "Ann reads 5 pages a day. How many in 6 days?")


def lines(*records):
    return "".join(json.dumps(record) + "\n" for record in records)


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
    files = "--target", toy_model.TARGET, "--drafter", toy_model.DRAFTER, "--data", tmp_path, "--out", tmp_path / "out"
    with pytest.raises(SystemExit, match="grade-school-math"):
        await main(["quality", *map(str, files), "--datasets", "gsm8k"])
    assert not list(tmp_path.glob("out/*"))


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
