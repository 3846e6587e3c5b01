"""`make gpu` without a GPU: its sizes, its report, its deadlines, and whether its checks find planted faults."""

import json
import os
import sys
from contextlib import closing
from dataclasses import replace

import numpy as np
import psutil
import pytest
import torch

from benchmarks.gpu import command, passes, report, steps
from benchmarks.gpu.answers import Answer, judged
from benchmarks.gpu.card import Cpu
from benchmarks.gpu.report import Check, Section, Verdict
from benchmarks.gpu.rig import Rig
from benchmarks.gpu.session import Session
from benchmarks.gpu.sizes import GIB, homes_bytes, sizes_for, tiny_sizes, two_pcs_bytes
from benchmarks.two_machines.requests import Timing
from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.native import library
from dsd_engine.loader.find import find_model
from dsd_engine.pytorch import cuda_graphs, graph_plan
from testbed.emulation.virtual_gpu.vocabulary import words
from tests.engine.pytorch import recorded_graphs

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="not applicable: `make gpu` needs Linux")
long = pytest.mark.faults("benchmarks")

PRINTS_A_CHECK = f"print({json.dumps({'subject': 'first', 'result': '1', 'verdict': 'passed'})!r}, flush=True)"


@pytest.fixture
def checks():
    return []


@pytest.fixture
def rig(tmp_path, checks, monkeypatch):
    monkeypatch.setenv(library.VARIABLE, os.environ.get(library.VARIABLE, ""))  # A step sets it.
    return Rig(Cpu(), tiny_sizes(), tmp_path / "models", tmp_path, None, checks.append)


@pytest.mark.parametrize(
    ("gib", "layers"), [(11.6, (6, 3, 16)), (15.6, (14, 7, 32)), (23.6, (32, 16, 64)), (139, (32, 16, 64))]
)
def test_a_card_gets_as_many_layers_as_fit_and_one_of_24_gb_gets_all(gib, layers):
    sizes = sizes_for(int(gib * GIB))
    assert (sizes.target.shape.layers, sizes.drafter.shape.layers, sizes.hybrid.layers) == layers
    assert max(homes_bytes(sizes.target, sizes.drafter), two_pcs_bytes(sizes.hybrid)) < gib * GIB


def test_the_models_of_a_large_card_have_their_true_sizes():
    sizes = sizes_for(80 * GIB)
    assert sizes.target.nbytes / 2 == pytest.approx(8.03e9, rel=0.001)
    assert sizes.hybrid_bytes == pytest.approx(16.5e9, rel=0.03)


def test_a_card_of_8_gb_is_refused():
    with pytest.raises(UsageError, match="12 GB or more"):
        sizes_for(8 * GIB)


@pytest.mark.parametrize(("cuda", "advice"), [(None, "install its CUDA build"), ("13.0", "update NVIDIA's driver")])
async def test_without_a_card_the_command_says_what_to_do_and_writes_nothing(tmp_path, monkeypatch, cuda, advice):
    monkeypatch.setattr(torch.version, "cuda", cuda)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(SystemExit, match=advice):
        await command.main(["--folder", str(tmp_path)])
    assert list(tmp_path.iterdir()) == []


def test_the_report_labels_its_figures_and_keeps_a_programs_message_in_its_cell():
    section = Section("race", "A race", 90, [Check.goal("Speed", "1.5 | slow\nlog", is_met=False)])
    text = report.render([section], ["later"], is_tiny=False)
    assert "random weights" in text
    assert "share one card" in text
    assert "| Speed | 1.5 \\| slow log | goal missed |" in text
    assert "goal missed: 1, skipped: 0. They took 1.5 minutes" in text
    assert "Not run yet: later." in text


@pytest.mark.parametrize("verdict", Verdict)
async def test_only_a_failed_check_fails_the_command_and_later_steps_still_run(tmp_path, monkeypatch, verdict):
    reports = []

    async def checks_of(*_):
        reports.append((tmp_path / "report.md").read_text())
        return [Check(f"check {len(reports)}", "", verdict if len(reports) == 1 else Verdict.PASSED)]

    monkeypatch.setattr(command, "checks_of", checks_of)
    try:
        await command.main(["--tiny", "--folder", str(tmp_path), "machine", "llama_models"])
        code = 0
    except SystemExit as ended:
        code = ended.code
    assert code == (verdict == Verdict.FAILED)
    assert f"| check 1 |  | {verdict} |" in reports[1]
    assert "| check 2 |  | passed |" in (tmp_path / "report.md").read_text()


async def test_a_step_that_crashes_keeps_its_earlier_checks(tmp_path):
    script = f"{PRINTS_A_CHECK}; import os; os.kill(os.getpid(), 9)"
    first, last = await command.checks_of([sys.executable, "-c", script], {}, tmp_path / "log", 60)
    assert first == Check("first", "1", Verdict.PASSED)
    assert last.verdict == Verdict.FAILED
    assert "SIGKILL" in last.result


@long
async def test_a_step_that_hangs_is_killed_with_the_programs_that_it_has_started(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "STOP_SECONDS", 0.1)
    script = f"trap '' TERM; setsid sleep 100 & echo $! > {tmp_path / 'pid'}; wait"
    [check] = await command.checks_of(["sh", "-c", script], {}, tmp_path / "log", 3)
    assert check.verdict == Verdict.FAILED
    assert "stopped after 3 s" in check.result
    left = [each for each in psutil.process_iter(["status"]) if each.pid == int((tmp_path / "pid").read_text())]
    assert [each for each in left if each.info["status"] == psutil.STATUS_SLEEPING] == []


def test_without_root_a_race_over_links_is_skipped_with_advice(rig, checks, monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr(steps, "cancelled_by_sigterm", lambda waiting: waiting)
    steps.perform(steps.STEPS["pytorch_homes"], rig)
    [check] = checks
    assert check.verdict == Verdict.SKIPPED
    assert "run this as root" in check.result


@long
def test_without_a_cuda_build_of_llama_cpp_no_model_is_written_for_it(rig, checks, monkeypatch):
    monkeypatch.setattr("benchmarks.gpu.rig.gpus_of", lambda path: [])
    rig.card.device = "cuda"
    steps.perform(steps.STEPS["llama_models"], rig)
    [check] = checks
    assert check.verdict == Verdict.SKIPPED
    assert "dsd setup" in check.result
    assert not rig.models.exists()


@long
@pytest.mark.parametrize("fault", ["position", "mask"])
def test_the_agreement_finds_a_fault_of_batched_passes(rig, checks, monkeypatch, fault):
    compute = Session.compute

    def planted(rows):
        if fault == "position":
            return replace(rows, positions=rows.positions + 5)
        return replace(rows, parents=rows.parents.clip(max=rows.parents[0]))  # The rows no longer see each other.

    def faulty(stages, frames):
        return compute(stages, [list(map(planted, frame)) for frame in frames] if len(frames) > 1 else frames)

    monkeypatch.setattr(Session, "compute", staticmethod(faulty))
    passes.pytorch_agreement(rig)
    assert [check.verdict for check in checks] == [Verdict.FAILED] * 2


@long
@pytest.mark.parametrize("backend", ["pytorch", "llama.cpp"])
def test_the_judge_passes_the_models_own_text_and_finds_a_lost_a_repeated_or_a_foreign_token(rig, backend):
    path = rig.checkpoint(rig.sizes.target) if backend == "pytorch" else rig.gguf()
    prompt = words(8)
    own = greedy_words(path, prompt, 12)

    def verdict(written, wanted=None):
        timing = Timing(0, 0, 0, 8, len(written), " ".join(written), 0, {})
        return judged(path, "cpu", [Answer(prompt, wanted or len(written), timing)]).verdict

    assert verdict(own) == Verdict.PASSED
    assert verdict(own[:-1], wanted=12) == Verdict.FAILED
    assert verdict(own[:5] + own[6:]) == Verdict.FAILED
    assert verdict(own[:6] + own[5:]) == Verdict.FAILED
    assert verdict([*own[:5], "abc", *own[6:]]) == Verdict.FAILED


def greedy_words(path, prompt, count):
    model = find_model(str(path))
    tokenizer = model.tokenizer()
    chat = tokenizer.apply_chat_template([{"role": "user", "content": prompt}], tokenize=False, add_generation_prompt=True)
    new, written = tokenizer.encode(chat, add_special_tokens=False), []
    with closing(model.runtime("cpu").load(range(model.shape.num_layers))) as span, closing(Session([span], 100)) as session:
        for _ in range(count):
            [logits] = Session.compute([span], [session.line(np.array(new))])
            new = [int(logits[-1].argmax())]
            written += new
    return tokenizer.decode(written).split()


@long
@pytest.mark.parametrize(("max_error", "verdict"), [(cuda_graphs.MAX_ERROR, Verdict.MET), (-1.0, Verdict.MISSED)])
def test_graphs_that_replay_meet_their_goal_and_dropped_ones_miss_it(rig, checks, monkeypatch, max_error, verdict):
    recorded_graphs.install(monkeypatch)
    monkeypatch.setattr(graph_plan, "ROW_COUNTS", (1,))
    monkeypatch.setattr(cuda_graphs, "MAX_ERROR", max_error)
    monkeypatch.setattr(passes, "REPEATS", 1)
    passes.pytorch_passes(rig)
    assert [check.verdict for check in checks if "CUDA graphs" in check.subject] == [verdict] * 2
