"""Why a few rows of a mixture's logits differ widely between a GPU and the CPU, and that no check rejects either backend.

Rounding decides a near tie between two experts, or two tokens of sparse attention, the other way. The weights are random.
The GPU is Vulkan's here, and CUDA's in `faults/cuda/`.
"""

from contextlib import closing, contextmanager
from types import SimpleNamespace

import numpy as np
import pytest

from dsd_core.speculation.audit import CHECKED_CANDIDATES, Severity, severity, tolerance_nats
from dsd_core.speculation.ids import ROOT
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.gguf import span_files
from dsd_node.llama_setup.self_test import compare_with_cpu
from tests.engine.llama_cpp.recurrent.random_trees import prefill
from tests.engine.weights.gguf.tiny_models import write
from tests.faults.gguf.test_vulkan import ROUNDING, gpu, pytestmark  # noqa: F401  # a fixture, and a marker
from tests.releases import ROOT as CHECKOUT

CANDIDATES = np.random.default_rng(0).integers(90, size=(96, 96))
"""Texts that are long enough for sparse attention to leave tokens out."""
TRACED_TEXTS, EXPERTS, USED_EXPERTS, MASKED = 6, 4, 2, -1e4
NEAR_TIE = 0.01
"""The most that another backend's choice may lose in score, as a share of the scores' spread."""


def narrowest_margin(path):
    """Return the least lead of a chosen expert or token over one that was left out, as a share of the scores' spread."""
    with np.load(path) as choice:
        scores, ranked = -np.sort(-np.maximum(choice["scores"], MASKED)), choice["ids"].shape[1]
    chosen = USED_EXPERTS if ranked == scores.shape[1] <= EXPERTS else ranked
    rows = scores[scores[:, chosen] > MASKED] if chosen < scores.shape[1] else []
    return (rows[:, chosen - 1] - rows[:, chosen]).min() / np.ptp(scores[scores > MASKED]) if len(rows) else np.inf


@contextmanager
def tracing(model, device, folder, name):
    """Yield the whole model, whose choices go to `folder / name`. Once those named "replay" exist, it takes them instead."""
    hook = f"import pathlib, tests.faults.gguf.choice_tracing as tracing; tracing.install(pathlib.Path({str(folder)!r}))"
    (folder / "sitecustomize.py").write_text(hook)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", f"{folder}:{CHECKOUT}")
        patch.setattr(span_files, "root", lambda: folder / "spans")
        with closing(model.runtime(device).load(range(model.shape.num_layers))) as span:
            (folder / "record").mkdir()
            yield span
    (folder / "record").rename(folder / name)


def assert_choices_differ_only_at_near_ties(folder):
    """Compare the CPU's choices, named "replayed", with the GPU's, named "replay"."""
    for path in (folder / "replayed").iterdir():
        with np.load(path) as on_cpu, np.load(folder / "replay" / path.name) as on_gpu:
            scores = np.maximum(on_cpu["scores"], MASKED)
            own, other = (np.sort(np.take_along_axis(scores, each["ids"], 1)) for each in (on_cpu, on_gpu))
            if on_cpu["ids"].shape[1] == scores.shape[1] <= EXPERTS:  # Experts are ranked, and their order is the choice.
                own, other = (np.take_along_axis(scores, each["ids"], 1) for each in (on_cpu, on_gpu))
        assert abs(own - other).max() <= NEAR_TIE * np.ptp(scores[scores > MASKED]), path


@pytest.fixture(scope="module", params=["gemma4-moe", "deepseek4"])
def traced(request, gpu, tmp_path_factory):  # noqa: F811
    """The logits [rows, vocabulary] on the GPU, on the CPU, and on the CPU with the GPU's choices."""
    folder = tmp_path_factory.mktemp("traced")
    model = find(str(write(request.param, folder / "tiny.gguf")))

    def logits(device, name, texts):
        with tracing(model, device, folder, name) as span:
            return np.concatenate([prefill(span, text, len(text)).copy() for text in texts])

    # Only one row in hundreds has a near tie, and a GPU's stand-in is slow. So the CPU looks for them first.
    logits("cpu", "candidates", CANDIDATES)
    paths = sorted((folder / "candidates").iterdir(), key=lambda path: int(path.stem))
    margins = np.reshape([*map(narrowest_margin, paths)], (len(CANDIDATES), -1)).min(axis=1)
    texts = CANDIDATES[margins.argsort()[:TRACED_TEXTS]]
    cpu, on_gpu, replayed = (logits(*run, texts) for run in (("cpu", "cpu"), (gpu.name, "replay"), ("cpu", "replayed")))
    return SimpleNamespace(model=model, folder=folder, cpu=cpu, gpu=on_gpu, replayed=replayed)


@pytest.mark.rotating
def test_the_outliers_vanish_when_the_cpu_takes_the_gpus_choices(traced):
    errors, replayed = (abs(each - traced.gpu).max(axis=1) for each in (traced.cpu, traced.replayed))
    print(f"{(errors > ROUNDING).sum()} of {len(errors)} rows are off, by up to {errors.max():.2f}; then {replayed.max():.3f}")
    assert np.median(errors) < ROUNDING < errors.max()
    assert replayed.max() < ROUNDING


@pytest.mark.rotating
def test_the_backends_choose_differently_only_at_near_ties(traced):
    assert_choices_differ_only_at_near_ties(traced.folder)


@pytest.mark.rotating
def test_an_audit_by_either_backend_passes_every_choice_of_the_other(traced):
    """The samplings share a case, so that all rotating tests of a turn need the same traced model."""
    for params in (SamplingParams(temperature=0), SamplingParams(temperature=1, seed=1)):
        rule, tolerance = ChoiceRule(params, top_count=CHECKED_CANDIDATES), tolerance_nats([traced.model.arithmetic], params)
        for position, rows in enumerate(zip(traced.cpu, traced.gpu, strict=True)):
            one, other = (verdict(ROOT, row, rule, position=position) for row in rows)
            assert severity(one.choice, other, tolerance) is severity(other.choice, one, tolerance) is Severity.TIE, params
    gaps = traced.cpu - traced.gpu
    likely = np.take_along_axis(gaps, np.argsort(traced.cpu)[:, -CHECKED_CANDIDATES:], 1)
    print(f"the gap between two likely tokens moves by up to {np.ptp(likely, axis=1).max():.2f}")


def test_the_self_test_of_setup_passes():
    """The self-test's model is dense, and so has no such choices."""
    outcome = compare_with_cpu("vulkan")
    assert outcome.passed, outcome.says
