"""The benchmark of a trimmed draft head runs on random weights, and predicts the gain."""

import re
import sys
import time

import numpy as np
import psutil
import pytest

from benchmarks.devices import agent_models
from benchmarks.drafts import trimming
from dsd_core.speculation.drafting.vocabulary_ranges import PREFIXES
from dsd_engine.weights.gguf.format import encode, lay_out
from testbed.emulation.virtual_gpu.vocabulary import QWEN3, QWEN35, words

pytestmark = pytest.mark.faults("gguf")


async def test_trimming_times_a_step_for_each_range_of_a_real_vocabulary(capsys):
    await trimming.main(["--width", "256", "--repeats", "5"])
    printed = capsys.readouterr().out
    assert re.findall(r"\d+,\d+", printed) == ["248,320", "98,816", "150,016", "200,192", "98,816"]
    assert "agree with plain" in " ".join(printed.split())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux offers another process's CPU clock")
def test_trimming_reads_cpu_time_without_rounding_it_to_ticks():
    process = psutil.Process()
    assert time.process_time() <= trimming.cpu_seconds(process) <= time.process_time()


async def test_trimming_predicts_a_gain_inside_the_first_range_and_no_loss_outside_all(tmp_path, capsys):
    metadata = {key: encode(value) for key, value in {"general.architecture": "qwen35", **QWEN35.metadata()}.items()}
    (tmp_path / "tokenizer.gguf").write_bytes(lay_out(metadata, {}).header)
    (tmp_path / "common").write_text(words(2000))
    (tmp_path / "rare").write_text(" maaa" * 2000)
    await trimming.main(["--tokenizer", *(str(tmp_path / name) for name in ("tokenizer.gguf", "common", "rare"))])
    common, rare, *_ = map(float, re.findall(r"\d\.\d{3}", capsys.readouterr().out))
    assert (common, rare) == pytest.approx((0.94, 1.0), abs=0.003)


def test_the_beds_answers_leave_the_first_range_as_often_as_code(tmp_path):
    agent_models._write_heads(tmp_path / "heads", QWEN3.metadata()["tokenizer.ggml.tokens"])
    stored, columns = np.fromfile(tmp_path / "heads", np.float32), agent_models.COMPUTED_LOGITS
    head, ids = stored[:-columns].reshape(3, -1, columns)[0], stored[-columns:].view(np.int32)
    logits = agent_models.token_signs(QWEN3.size)[ids] @ head
    top = logits.argpartition(-20)[:, -20:]
    random, column, outside = np.random.default_rng(0), np.arange(1000, 3000), []
    for _ in range(200):  # 2,000 answers, sampled with top-k 20
        scores = np.take_along_axis(logits[column], top[column], 1) + random.gumbel(size=(len(column), 20))
        column = top[column, scores.argmax(axis=1)]
        outside.append(ids[column] >= PREFIXES[0])
    assert np.mean(outside) == pytest.approx(agent_models.RARE_SHARE, rel=0.25)
