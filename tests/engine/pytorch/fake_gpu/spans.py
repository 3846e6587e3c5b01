"""Spans on the fake device: their logits, what a pass costs, and the device's errors."""

import logging
from dataclasses import replace

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from dsd_core.errors import OutOfCapacity, PeerLost, UsageError
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import NO_HISTORY, ChoiceRule
from dsd_core.wire.hidden import DType
from dsd_engine.model.interface import TreeRows, compute_alone
from dsd_engine.model.sampler import Sampler, SampleRequest
from dsd_engine.pytorch import devices, experts
from dsd_engine.pytorch.span import Span
from tests.engine.pytorch.conftest import LAYERS, VOCABULARY, assert_same_scores
from tests.engine.pytorch.fake_gpu.device import DEVICE, counts
from tests.engine.pytorch.sessions import ChainSession

ATTENTION = "scaled_dot_product_attention"
ADVICE = "\nCUDA kernel errors might be asynchronously reported at some other API call.\nFor debugging consider ..."


class Chain:
    """A session whose frames are chains, through spans that share a model."""

    def __init__(self, *spans):
        self.spans, self.caches, self.length = spans, [span.reserve(64) for span in spans], 0

    def feed(self, tokens, asked=None):
        positions, hidden = self.length + np.arange(len(tokens)), None
        self.length += len(tokens)
        for span, cache in zip(self.spans, self.caches, strict=True):
            asked_here = range(len(tokens)) if asked is None else asked
            counts.clear()
            rows = TreeRows(cache, positions + 1, positions, positions, (), np.array(tokens), hidden, asked_here)
            output = compute_alone(span, rows)
            hidden, self.most_syncs = output.hidden, max(counts["syncs"], 0 if span.starts else self.most_syncs)
        return torch.from_numpy(output.scores)


def halves(tiny, dtype="fp32"):
    runtime = tiny.source.runtime("fake", dtype)
    return Chain(runtime.load(range(2)), runtime.load(range(2, LAYERS)))


def fail(error, when=lambda name, args: True):
    def hook(name, args):
        if when(name, args):
            raise error

    return hook


def test_every_family_gives_the_cpus_logits_with_both_kernels_for_experts(tiny, open_session, tokens, monkeypatch):
    monkeypatch.setattr(experts, "MAX_COPIED_BYTES", 0)
    session = open_session(tiny.source, device="fake")
    root, prompt = session.feed_run(tokens[:9], None)
    nodes, _ = session.feed(tokens[20:23], [root] * 3)
    session.free(nodes[0], nodes[2])
    last, some = session.feed_run(tokens[9:13], root)
    _, one = session.feed_run(tokens[13:14], last)
    assert_same_scores(torch.cat([prompt, some, one]), tiny.logits(tokens[:14]))


@pytest.mark.parametrize("rows", [1, 8])
def test_a_decode_pass_has_at_most_three_syncs(tiny, tokens, rows):
    chain = halves(tiny, "bf16")
    chain.feed(tokens[:9], asked=[])
    chain.feed(tokens[9 : 9 + rows])
    assert 1 <= chain.most_syncs <= 3


def test_a_decode_pass_has_at_most_a_tenth_more_operations_than_generate(tiny, tokens):
    chain = Chain(Span.load(tiny.source, range(LAYERS), device="fake", dtype="bf16"))
    chain.feed(tokens[:9], asked=[])
    chain.feed(tokens[9:10])
    ours = counts["operations"]

    model = AutoModelForCausalLM.from_pretrained(tiny.directory, dtype=torch.bfloat16, use_kernels=False)
    model.requires_grad_(False).to(DEVICE)
    totals = []
    for length in (2, 3):
        counts.clear()
        with torch.inference_mode():
            model.generate(torch.tensor([tokens[:9]]).to(DEVICE), max_new_tokens=length, do_sample=False, eos_token_id=None)
        totals.append(counts["operations"])
    assert 0 < ours <= 1.1 * (totals[1] - totals[0])


@pytest.mark.parametrize("draft_vocab_size", [None, VOCABULARY])
def test_sessions_that_share_the_hosts_row_of_logits_get_their_own_samples(llama, tokens, draft_vocab_size):
    span, prompts = Span.load(llama.source, range(LAYERS), device="fake"), [tokens[:3], tokens[3:6], tokens[6:9]]
    request = SampleRequest(Sampler(ChoiceRule(SamplingParams()), draft_vocab_size), [NO_HISTORY] * 3)
    span._host_row.fill_(torch.nan)
    batch = [ChainSession([span]).rows(0, each, None, range(3)) for each in prompts]
    [outputs] = span.compute([replace(rows, sampling=request) for rows in batch])
    span._host_row.fill_(torch.nan)
    for prompt, output in zip(prompts, outputs, strict=True):
        best = llama.logits(prompt).max(1)
        assert [each.tokens[0] if draft_vocab_size else each.choice for each in output.samples] == best.indices.tolist()
        if draft_vocab_size:
            assert_same_scores(torch.tensor([each.scores[0] for each in output.samples]), best.values)


def test_a_pass_of_many_rows_does_not_copy_experts(saved_families, tokens, hooks, monkeypatch):
    chain, seen = halves(saved_families["qwen3_moe"]), set()
    monkeypatch.setattr(experts, "MAX_COPIED_BYTES", 4 * 2 * (48 * 32 * 4))  # four rows of two experts
    hooks.append(lambda name, args: seen.add(name))
    chain.feed(tokens[:4])
    assert "_grouped_mm" not in seen
    chain.feed(tokens[4:9])
    assert "_grouped_mm" in seen


@pytest.mark.parametrize("family", ["gemma4_text", "deepseek_v3"])
def test_a_kv_cache_of_unequal_layers_grows_is_copied_and_moves_to_the_host(saved_families, family, tokens):
    tiny = saved_families[family]
    chain = Chain(span := Span.load(tiny.source, range(LAYERS), device="fake"))
    chain.feed(tokens[:9])
    span.grow(chain.caches[0], 128)
    copied = span.copy(chain.caches[0], range(1, 10), 32)
    assert span.open_archive().move_to_host(copied)
    chain.caches[0] = span.reserve(32)
    chain.caches[0].write_slots(0, 9, copied.read_tokens(range(1, 10)))
    chain.caches[0].tree.begin(9)
    assert_same_scores(chain.feed(tokens[9:]), tiny.logits(tokens)[9:])


OUT_OF_MEMORY = [
    torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB."),
    RuntimeError("MPS backend out of memory (MPS allocated: 17.6 GB, other allocations: 0.4 GB, max allowed: 18.1 GB)."),
    RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
]


@pytest.mark.parametrize("error", OUT_OF_MEMORY, ids=["CUDA", "MPS", "cuBLAS"])
@pytest.mark.parametrize("asked", [[], [23], [20, 2, 11], list(range(24))])
def test_a_pass_that_runs_out_of_memory_shrinks_and_gives_the_same_logits(saved_families, tokens, hooks, error, asked):
    tiny = saved_families["qwen3"]
    chain = halves(tiny)
    hooks.append(fail(error, lambda name, args: name == ATTENTION and args[0].shape[2] > 2 * 5))  # five rows, folded
    assert_same_scores(chain.feed(tokens, asked), tiny.logits(tokens)[asked])
    assert_same_scores(chain.feed(tokens[:1]), tiny.logits(tokens + tokens[:1])[-1:])


def test_a_request_is_refused_in_one_line_if_even_one_row_runs_out_of_memory(llama, tokens, hooks):
    long = halves(llama)
    short = Chain(*long.spans)
    hooks.append(fail(OUT_OF_MEMORY[0], lambda name, args: name == ATTENTION and args[1].shape[2] > 12))
    with pytest.raises(OutOfCapacity, match=r"^the device fake ran out of memory; shorten the request, or [^\n]*$"):
        long.feed(tokens)
    assert_same_scores(short.feed(tokens[:12]), llama.logits(tokens[:12]))


def test_a_load_that_runs_out_of_memory_is_refused(llama, hooks):
    runtime = llama.source.runtime("fake")
    hooks.append(fail(OUT_OF_MEMORY[0]))
    for load in (runtime.load, runtime.load_blank):
        with pytest.raises(OutOfCapacity, match="ran out of memory"):
            load(range(2))


def test_an_error_that_only_one_request_causes_leaves_the_span_in_service(llama, tokens, hooks):
    chain = halves(llama)
    error = RuntimeError("CUDA error: invalid argument" + ADVICE)
    hooks.append(fail(error, lambda name, args: name == ATTENTION and args[0].shape[2] > 2))
    for _ in range(5):
        with pytest.raises(PeerLost, match=r"^the device fake failed \(CUDA error: invalid argument\); check[^\n]*$"):
            Chain(*chain.spans).feed(tokens)
    assert chain.spans[0].failure is None
    assert_same_scores(chain.feed(tokens[:1]), llama.logits(tokens[:1]))


@pytest.mark.parametrize("call", ["compute", "reserve", "grow", "copy"])
def test_a_lasting_error_marks_the_span_as_failed(llama, tokens, hooks, call):
    chain = halves(llama)
    chain.feed(tokens[:4])
    span, cache = chain.spans[0], chain.caches[0]
    hooks.append(fail(RuntimeError("CUDA error: unspecified launch failure" + ADVICE)))
    calls = {
        "compute": lambda: chain.feed(tokens[4:]),
        "reserve": lambda: span.reserve(8),
        "grow": lambda: span.grow(cache, 128),
        "copy": lambda: span.copy(cache, [1, 2], 8),
    }
    with pytest.raises(PeerLost, match="unspecified launch failure"):
        calls[call]()
    assert span.failure.cause == "the device fake failed (CUDA error: unspecified launch failure)"


NO_KERNEL = RuntimeError("CUDA error: no kernel image is available for execution on the device" + ADVICE)


def ignore_strides(name, args):
    """Read the KV cache as if it were contiguous, as Metal's attention has done."""
    if name == ATTENTION:
        query, key, value, *mask = args
        key = key.as_strided(key.shape, (0, *key.contiguous().stride()[1:]))  # A batch shares its keys.
        return torch.nn.functional.scaled_dot_product_attention(query, key, value, *mask)
    return None


BROKEN = {
    "no kernel image is available": fail(NO_KERNEL),
    "computes wrong results": ignore_strides,
    "MacOS 14 or newer": fail(TypeError("MPS BFloat16 is only supported on MacOS 14 or newer")),
}


@pytest.mark.parametrize("dtype", ["fp32", "bf16", "fp16"])
def test_rounding_stays_far_below_the_limit_of_the_comparison_with_the_cpu(dtype):
    assert devices._error_against_cpu(torch.device("fake"), devices.DTYPE_NAMES[dtype]) < devices.MAX_ERROR / 4


@pytest.mark.parametrize("cause", BROKEN)
def test_a_named_device_that_fails_the_comparison_is_refused_in_one_line(llama, hooks, unchecked, cause):
    hooks.append(BROKEN[cause])
    with pytest.raises(UsageError, match=rf"^the device fake [^\n]*{cause}[^\n]*pass `--device cpu`$"):
        llama.source.runtime("fake")


def test_a_gpu_that_is_full_at_the_start_is_not_blamed_on_a_request(llama, hooks, unchecked):
    hooks.append(fail(OUT_OF_MEMORY[0]))
    with pytest.raises(OutOfCapacity, match=r"^the device fake ran out of memory; end the other programs"):
        llama.source.runtime("fake")


@pytest.mark.parametrize("cause", [None, *BROKEN])
def test_auto_takes_the_gpu_only_if_it_passes_the_comparison(make_tiny, hooks, unchecked, monkeypatch, caplog, cause):
    monkeypatch.setattr(devices, "choose_device", lambda name: torch.device("fake"))
    hooks.extend([BROKEN[cause]] if cause else [])
    runtime = make_tiny("llama", dtype=torch.bfloat16).source.runtime()
    assert (runtime.device, runtime.dtype) == (("cpu", DType.FLOAT32) if cause else ("fake", DType.BFLOAT16))
    warned = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert [cause in line and "\n" not in line for line in warned] == ([True] if cause else [])
