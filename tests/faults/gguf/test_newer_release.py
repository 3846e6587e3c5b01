"""The architectures that need llama.cpp 1.0, and draft heads on that release. The weights are random."""

import re
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing
from itertools import pairwise

import numpy as np
import pytest

from dsd_core.errors import UsageError
from dsd_core.planning.memory.memory_plan import LARGE_PASS_ROWS
from dsd_core.planning.memory.packing import MemoryDemand, Packer
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.planning.footprint import Footprint
from dsd_engine.llama_cpp.source import find
from dsd_engine.llama_cpp.trials.dry_run import require_loadable
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.recurrent import STATES_PER_SESSION, reserved_states
from dsd_engine.weights.gguf.weights import Weights
from tests.conftest import InProcessSwarm
from tests.engine.llama_cpp.heads.tiny_heads import TEXT, headed_model
from tests.engine.llama_cpp.recurrent.random_trees import logit_errors, prefill
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf.tiny_models import SINCE_1_0, write
from tests.faults.gguf import test_architectures
from tests.faults.gguf.source_build import library_1_0
from tests.faults.gguf.test_architectures import ROUNDING
from tests.releases import ROOT
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.rotating

CUTS = {
    "deepseek41": [3, 6], "inkling2": [], "inkling2_loop": [], "lfm3": [2, 3, 4, 5, 6, 7], "mistral-large4": [2, 5],
    "flint": [2, 3, 4, 5, 6], "kolibri1": [2, 3, 4],
}  # fmt: skip
ALL_TOKENS = MemoryOptions(swa_full=True)
ALLOCATE = """
import sys
from dsd_engine.llama_cpp.native.library import find, open_library
calls = open_library(find()).calls
model = calls.llama_model_load_from_file(sys.argv[1].encode(), calls.llama_model_default_params())
params = calls.llama_context_default_params()
params.n_ctx, params.n_seq_max, params.n_batch, params.swa_full = map(int, sys.argv[2:])
params.n_ubatch, params.kv_unified = params.n_batch, True
assert calls.llama_init_from_model(model, params)
"""


@pytest.fixture(scope="module", autouse=True)
def _on_1_0():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(library.VARIABLE, str(library_1_0()))
        yield


@pytest.fixture(scope="module", params=SINCE_1_0)
def model(request, tmp_path_factory):
    with tiny_hybrid(request.param, tmp_path_factory.mktemp("model")) as model:
        yield model


def python(*arguments):
    done = subprocess.run([sys.executable, *map(str, arguments)], cwd=ROOT, capture_output=True, text=True, errors="replace")
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
    return done


@pytest.mark.parametrize("family", SINCE_1_0)
@pytest.mark.every_case
def test_exactly_the_cuts_that_match_the_whole_model_are_allowed(family):
    printed = python("-m", "tests.engine.weights.gguf.try_cuts", family).stdout
    assert printed.endswith(f"matching: {CUTS[family]}\nallowed by DSD: {CUTS[family]}\n"), printed
    # A span of LFM3 needs two kinds of layer, so it cannot be cut everywhere at once.
    assert ("at once: matches" in printed) == (bool(CUTS[family]) and family != "lfm3")


@pytest.mark.parametrize("family", ["lfm3", "lfm3-tied"])
def test_middle_spans_of_lfm3_are_exact_with_and_without_a_global_layer(family, tmp_path):
    with tiny_hybrid(family, tmp_path) as model, ExitStack() as stack:
        runtime = model.runtime().deterministic()
        whole = stack.enter_context(closing(runtime.load(model.layers)))
        for borders in ((0, 2, 5, 10), (0, 4, 6, 10)):
            chain = [stack.enter_context(closing(runtime.load(range(*ends)))) for ends in pairwise(borders)]
            assert logit_errors(chain, whole, rounds=4).max() == 0


def test_fp8_weights_and_their_scales_are_cut_like_any_others():
    printed = python("-m", "tests.engine.weights.gguf.try_cuts", "qwen3moe-fp8").stdout
    assert printed.endswith("matching: [1, 2, 3, 4]\nallowed by DSD: [1, 2, 3, 4]\n"), printed


def test_trying_an_unlisted_architecture_finds_its_period_of_sliding_layers():
    printed = python("-m", "tests.engine.weights.gguf.try_cuts", "plamo3").stdout
    assert "cut at 3: differs" in printed, printed
    assert printed.endswith("matching: [8]\nallowed by DSD: []\n"), printed


def test_random_trees_give_the_logits_of_a_new_prefill(model):
    require_loadable(model.source, even_if_small=True)
    assert prefill(model.whole, range(20)).std() > 0.3, "flat logits would hide a wrong state"
    with model.chain() as chain:
        assert np.quantile(logit_errors(chain, model.whole, rounds=14), 0.9) < ROUNDING


async def test_a_swarm_answers_two_turns_like_the_whole_model(model):
    swarm, prompt = InProcessSwarm(), TEXT[:80]
    try:
        for layers in model.halves:
            await swarm.start(model, layers, keep_seconds=600.0)
        async with swarm_client(swarm.addresses, str(model), "ngram", audit=None) as client:
            for _ in range(2):
                result = await client.generate(prompt, max_new_tokens=20)
                model.assert_greedy(prompt, result.token_ids)
                prompt = [*prompt, *result.token_ids, *TEXT[:10]]
        assert result.stats.cached_tokens >= 64
    finally:
        await swarm.stop()


def test_a_full_cache_has_cells_for_the_sliding_windows_of_restored_checkpoints(tmp_path):
    with (
        tiny_hybrid("inkling2-long", tmp_path) as model,
        closing(model.whole.reserve(model.whole.context.size.cells)) as session,
    ):
        span, capacity = model.whole, session.capacity
        prefill(span, [1] * (length := capacity - 20), memory=session)
        span.keep(session, range(1, length + 1))
        saved = [state.length for state in session.branches.states]
        assert sum(saved) > capacity
        span.pool.swap_out(session)
        span.resume(session, length, capacity)
        assert [state.length for state in session.branches.states] == saved


def test_deterministic_spans_are_exact_or_refused(model):
    if model.source.architecture == "deepseek41":
        with pytest.raises(UsageError, match="does not work with deepseek41"):
            model.source.runtime("cpu").deterministic()
        return
    with model.chain(is_deterministic=True) as chain, closing(model.runtime().deterministic().load(model.layers)) as whole:
        assert logit_errors(chain, whole, rounds=11).max() == 0


def test_a_downloaded_model_has_the_logits_of_its_original_file(model, monkeypatch):
    monkeypatch.setattr(Weights, "local_path", None)
    with closing(model.runtime().load(model.layers)) as span:
        logits = prefill(span, range(20))
    assert logits.shape[-1] == model.source.shape.vocab_size
    assert np.array_equal(logits, prefill(model.whole, range(20)))


def allocated_buffers(source, tokens, rows):
    """Return the bytes of llama.cpp's buffers by their kind, if sliding-window layers keep all tokens."""
    shares_cells, allocated = source.cutter.family.shares_cells, Counter()
    log = python("-c", ALLOCATE, source.name, tokens, STATES_PER_SESSION, rows, int(shares_cells)).stderr
    for kind, mib in re.findall(r"(\w+) buffer size = +([\d.]+) MiB", log):
        allocated[kind] += float(mib) * 2**20
    return allocated


def test_the_planned_memory_is_what_llama_cpp_allocates(model):
    parts = model.runtime(options=ALL_TOKENS).parts()
    tokens, rows = 8192, 512 if model.source.cutter.family.shares_cells else max(LARGE_PASS_ROWS)
    allocated = allocated_buffers(model.source, tokens, rows)
    of_states = STATES_PER_SESSION * model.whole.context.window if model.source.cutter.is_recurrent else 0
    planned = sum(parts.cache_bytes(layer, tokens - of_states, 1) for layer in parts.layers)
    further_checkpoints = reserved_states(is_in_host=True) - STATES_PER_SESSION  # They lie outside llama.cpp's buffers.
    planned -= further_checkpoints * sum(model.source.cutter.state_bytes[: len(parts.layers)])
    assert planned == pytest.approx(allocated["KV"] + allocated["RS"], rel=0.005)
    masks = Packer(parts).mask_bytes(MemoryDemand(tokens - parts.state_cells, 1, rows))
    if parts.bias_bytes:
        assert allocated["compute"] <= masks < 1.5 * allocated["compute"]
    else:  # Plain masks are so small that the activations matter, which are an estimate.
        assert masks + rows * parts.row_bytes == pytest.approx(allocated["compute"], rel=0.05)


@pytest.mark.parametrize("family", ["phi3", "gemma3", "llama4", "afmoe", "grok", "glm-dsa", "glm5-next", "hy_v4", "qwen4exp"])
def test_the_plan_counts_every_buffer_that_grows_with_rows_times_tokens(family, tmp_path):
    source, tokens, rows = find(str(write(family, tmp_path / "model.gguf"))), 65_536, 512
    planned = Packer(Footprint(source.cutter, PROCESSOR, ALL_TOKENS).parts).mask_bytes(MemoryDemand(tokens, 1, rows))
    assert planned == pytest.approx(allocated_buffers(source, tokens, rows)["compute"], rel=0.1)


@pytest.mark.parametrize("family", ["flint", "kolibri1"])
def test_sliding_layers_evict_and_give_the_same_logits(family, tmp_path, monkeypatch):
    test_architectures.test_sliding_layers_that_evict_give_the_same_logits(family, tmp_path, monkeypatch)


@pytest.mark.parametrize("case", ["mtp-qwen35", "eagle3-llama", "dspark-deepseek41"])
def test_a_draft_head_reads_the_text_before_its_token(case, tmp_path):
    with headed_model(case, tmp_path) as headed:
        first, again, other = (headed.head_logits([*text, 40], [])[0] for text in (TEXT[:20], TEXT[:20], TEXT[20:40]))
    assert first == pytest.approx(again, abs=0.01)
    assert first != pytest.approx(other, abs=0.01)
