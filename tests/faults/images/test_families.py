"""Image rows through llama.cpp spans of tiny models, against llama.cpp's own evaluation of the whole model."""

import os
from contextlib import closing
from dataclasses import replace
from textwrap import dedent

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.speculation.frames import Frame, FrameRow
from dsd_engine.llama_cpp.kv_manager import recurrent
from dsd_engine.model.interface import compute_alone
from dsd_engine.model.replay import to_replay
from dsd_engine.weights.gguf.families import VISION
from tests.engine.weights.gguf.tiny_models import ALL
from tests.faults.images.tiny_vision import CAPACITY, ROUNDING, Session, compute, tiny_models
from tests.faults.images.whole_model import LENGTH

pytestmark = pytest.mark.rotating

FAMILIES = [*VISION, "gemma4-e2b"]
KINDS = ["llama", "lfm2", "qwen3vl", "qwen35", "gemma3"]
"""One family for each combination of replay, M-RoPE, deepstack and non-causal passes under a sliding window."""


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    with tiny_models(tmp_path_factory.mktemp("vision")) as model_of:
        yield model_of


@pytest.fixture(scope="module", params=KINDS)
def halves(request, models):
    model = models(request.param)
    with model.chain(model.halves[1].start) as chain:
        yield model, chain


@pytest.fixture
def in_workers(tmp_path, monkeypatch):
    """Return a function that makes every new worker process run some code first."""

    def run_first(code):
        imports = "from dsd_engine.llama_cpp.native import library\n"
        imports += "from dsd_engine.llama_cpp.worker import context\n"
        (tmp_path / "sitecustomize.py").write_text(imports + dedent(code))
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    return run_first


def by_position(logits):
    return {row - 1: values for row, values in logits.items()}


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.every_case
def test_the_whole_model_and_its_finest_cut_give_llama_cpps_logits(models, family):
    model = models(family)
    prompt = model.prompts["main"]
    assert abs(model.expected["main"] - model.expected["other"])[-1].max() > 5 * ROUNDING, "the images must matter"
    for borders in {(), tuple(model.finest)}:
        with model.chain(*borders) as chain:
            assert {span.image_support.width for span in chain} == {len(prompt.embeddings[5])}
            assert not any(span.image_support.objection(image) for span in chain for image in prompt.images)
            session, logits = Session(chain, prompt), {}
            for start, stop in zip(prompt.edges, prompt.edges[1:], strict=False):
                logits |= session.prefill(start, stop)
            assert model.error("main", logits) == 0, borders


def test_frames_may_mix_text_and_images(halves):
    model, chain = halves
    for most in (7, LENGTH):
        with closing(Session(chain, model.prompts["main"])) as session:
            assert model.error("main", session.prefill(0, LENGTH, most)) < ROUNDING


def test_text_and_image_sessions_can_share_a_batch(halves):
    model, chain = halves
    names = ["text", "main", "other"]
    sessions = [Session(chain, model.prompts[name]) for name in names]
    for frame in sessions[1].frames(0, LENGTH, 16):
        positions = [row.id - 1 for row in frame.nodes]
        for name, logits in zip(names, compute({session: session.frame(positions) for session in sessions}), strict=True):
            assert not logits or model.error(name, by_position(logits)) < ROUNDING, (name, positions)
    for session in sessions:
        session.close()


def test_draft_branches_continue_after_images(halves):
    model, chain = halves
    branch = model.prompts["branch"].tokens
    with closing(Session(chain, model.prompts["main"])) as session:
        session.prefill(0, 50)
        second = [FrameRow(100 + place, 99 + place if place > 50 else 50, branch[place]) for place in range(50, 54)]
        [logits] = compute({session: Frame((*session.frame(range(50, 55)).nodes, *second), keep=50)})
        assert model.error("main", {place: logits[place + 1] for place in range(50, 55)}) < ROUNDING
        assert model.error("branch", {place: logits[100 + place] for place in range(50, 54)}) < ROUNDING
        [logits] = compute({session: Frame((FrameRow(200, 153, branch[54]),), keep=152)})
        assert model.error("branch", {54: logits[200]}) < ROUNDING


@pytest.mark.parametrize("cached", [15, 40, 52])
@pytest.mark.parametrize("is_swapped_out", [False, True])
def test_a_cached_prefix_may_end_inside_or_after_an_image(halves, cached, is_swapped_out):
    model, chain = halves
    first = Session(chain, model.prompts["main"])
    first.prefill(0, LENGTH)
    for span, kv_cache in zip(chain, first.kv_caches, strict=True):
        span.keep(kv_cache, range(1, LENGTH + 1))
    if is_swapped_out:
        assert all(span.pool.swap_out(kv_cache) for span, kv_cache in zip(chain, first.kv_caches, strict=True))
    line = range(1, cached + 1)
    copies = [span.copy(kv_cache, line, CAPACITY) for span, kv_cache in zip(chain, first.kv_caches, strict=True)]
    for span, kv_cache in zip(chain, first.kv_caches, strict=True):
        span.resume(kv_cache, cached, CAPACITY)
        if missing := to_replay(kv_cache, cached):  # a long replay runs before the first frame; the copy's runs within it
            assert missing.start < 29, "the replay must include image rows"
            span.replayer.replay(kv_cache, cached, 512)
    for kv_caches in (first.kv_caches, copies):
        with closing(Session(chain, model.prompts["main"], kv_caches, cached)) as session:
            assert model.error("main", session.prefill(cached, LENGTH)) < ROUNDING


def test_a_300_row_image_gives_llama_cpps_logits(halves):
    model, chain = halves
    prompt = model.prompts["tall"]
    with closing(Session(chain, prompt)) as session:
        assert model.error("tall", session.prefill(0, len(prompt.tokens))) < ROUNDING


@pytest.mark.parametrize("family", ["qwen3vl", "qwen35"])
def test_passes_may_run_as_micro_batches(models, family, in_workers):
    model = models(family)
    in_workers("""
        declare = library._Calls.declare
        def with_micro_batches(calls, signatures):
            declare(calls, signatures)
            if "llama_init_from_model" in signatures:
                create = calls.llama_init_from_model
                calls.llama_init_from_model = lambda model, params: (setattr(params, "n_ubatch", 16), create(model, params))[1]
        library._Calls.declare = with_micro_batches
    """)
    with model.chain(model.halves[1].start) as chain:
        assert model.error("main", Session(chain, model.prompts["main"]).prefill(0, LENGTH)) < ROUNDING


def test_passes_grow_for_a_non_causal_image_and_other_sessions_go_on(models):
    model = models("gemma3")
    with model.chain(model.halves[1].start) as chain:
        chain[0].context.pass_limit.shrink(failed_rows=128)
        chain[0].resizer.clean()
        text, tall = Session(chain, model.prompts["text"]), Session(chain, model.prompts["tall"])
        text.prefill(0, 30)
        assert chain[0].max_pass_rows == 64
        assert model.error("tall", tall.prefill(0, len(tall.prompt.tokens))) < ROUNDING
        assert model.error("text", text.prefill(30, LENGTH)) < ROUNDING


@pytest.mark.parametrize(("family", "change"), [("qwen2vl", {"columns": 1}), ("gemma3", {"is_causal": True})])
def test_a_wrong_grid_or_mask_changes_the_logits(models, family, change):
    model = models(family)
    prompt = model.prompts["main"]
    with model.chain() as chain:
        session = Session(chain, replace(prompt, images=tuple(replace(image, **change) for image in prompt.images)))
        assert model.error("main", session.prefill(0, LENGTH)) > 10 * ROUNDING


def test_a_cut_within_the_deepstack_layers_is_avoided_and_takes_no_images(models):
    model = models("qwen3vl")
    assert ALL["qwen3vl"].settings["n_deepstack_layers"] == 3
    assert model.source.cutter.refused == {range(1), range(2)}
    with model.chain(2) as chain:
        assert [span.image_support for span in chain] == [None, None]
        assert model.error("text", Session(chain, model.prompts["text"]).prefill(0, LENGTH)) < ROUNDING


def test_embeddings_for_replay_are_bounded(models, monkeypatch):
    model = models("lfm2")
    prompt = model.prompts["main"]
    monkeypatch.setattr(recurrent, "MAX_EMBEDDING_BYTES", 50 * prompt.embeddings[5].nbytes)
    with model.chain() as chain:
        first, second, third = (Session(chain, prompt) for _ in range(3))
        first.prefill(0, LENGTH)
        chain[0].keep(first.kv_caches[0], range(1, LENGTH + 1))
        second.prefill(0, 50)
        assert first.kv_caches[0].closed
        with pytest.raises(OutOfCapacity, match="images"):
            third.prefill(0, LENGTH)
        assert model.error("main", second.prefill(50, LENGTH)) < ROUNDING


def test_python_calls_within_a_pass_do_not_grow_with_the_layers(models, in_workers, tmp_path):
    model, log = models("qwen35moe"), tmp_path / "calls.txt"
    in_workers(f"""
        import sys
        decode = context.GraphRunner.decode
        def counted(*arguments):
            events = []
            sys.setprofile(lambda frame, event, _: events.append(event))
            code = decode(*arguments)
            sys.setprofile(None)
            with open({str(log)!r}, "a") as file:
                print(events.count("call"), file=file)
            return code
        context.GraphRunner.decode = counted
    """)
    counts = []
    for layers in (range(4), range(7)):
        with closing(model.runtime().load(layers)) as span:
            session = Session([span], model.prompts["main"])
            for positions in (range(4), range(4, 12)):  # the first pass fills caches
                compute_alone(span, session.rows(0, session.frame(positions), None))
        counts.append(int(log.read_text().split()[-1]))
    assert 0 < counts[0] == counts[1] < 100
