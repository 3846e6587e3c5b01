"""Which prefixes leave for a short request on each llama.cpp, and the logits once they are back. The weights are random."""

from contextlib import closing

import numpy as np
import pytest

from dsd_engine.llama_cpp.native import library
from dsd_engine.model.swapping import Allocation
from dsd_node.stage import idle_prefixes
from dsd_node.stage.idle_prefixes import IdlePrefixes
from dsd_node.stage.scheduler import Scheduler
from tests.engine.llama_cpp.tiny_models import VOCABULARY, Chain, Frame, write_model
from tests.faults.gguf.source_build import library_1_0

DEPTH, SHORT = 400, 13


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("idle") / "tiny.gguf", "llama")


def append(chain, kv_caches, start, tokens):
    ids = range(start + 1, start + 1 + len(tokens))
    return chain.compute(Frame(kv_caches, ids, range(start, ids[-1]), tokens, asked=[len(ids) - 1]))[0]


@pytest.mark.parametrize(
    ("build", "pass_seconds", "passes", "leaves"),
    [
        ("the wheel", 0.03, 50, True),
        ("1.0 without kv_rows", 0.03, 50, True),
        ("1.0", 0.03, 50, False),
        ("the wheel", 0.02, 50, False),
        ("the wheel", 0.0201, 1, False),
    ],
    ids=["the wheel", "1.0 without kv_rows", "1.0", "no gain", "too few passes"],
)
async def test_two_stages_swap_where_it_repays_and_then_give_the_logits_of_a_fresh_prefill(
    model, build, pass_seconds, passes, leaves, request, monkeypatch
):
    path = library.packaged_libraries()[0] if build == "the wheel" else library_1_0()
    monkeypatch.setenv(library.VARIABLE, str(path))
    if build == "1.0 without kv_rows":
        monkeypatch.setenv("LLAMA_KV_ROWS_DISABLE", "1")
    probe = idle_prefixes.time_pass_beside_prefixes
    monkeypatch.setattr(idle_prefixes, "time_pass_beside_prefixes", lambda span: probe(span) and pass_seconds)
    texts = [np.random.default_rng(seed).integers(VOCABULARY, size=DEPTH + 5) for seed in range(3)]
    with closing(Chain(model, 2, deterministic=True)) as chain:
        conversations = [chain.open(DEPTH) for _ in texts]
        for kv_caches, tokens in zip(conversations, texts, strict=True):
            append(chain, kv_caches, 0, tokens[:DEPTH])
            for span, kv_cache in zip(chain.spans, kv_caches, strict=True):
                span.keep(kv_cache, range(1, DEPTH + 1))
        for stage, span in enumerate(chain.spans):
            with monkeypatch.context() as patch, closing(Scheduler(span)) as scheduler:
                patch.setattr(span, "close", lambda: None)
                scheduler.costs.add_probe(1, 0.02)
                await IdlePrefixes(scheduler).make_way(Allocation(SHORT), max_passes=passes, running_tokens=0, spare_bytes=0)
                assert [span.is_resident(each[stage]) for each in conversations] == [not leaves] * 3
        append(chain, chain.open(SHORT), 0, texts[0][:SHORT])
        for kv_caches, tokens in zip(conversations, texts, strict=True):
            for span, kv_cache in zip(chain.spans, kv_caches, strict=True):
                span.resume(kv_cache, DEPTH, len(tokens))
            resumed = append(chain, kv_caches, DEPTH, tokens[DEPTH:])
            np.testing.assert_array_equal(resumed, append(chain, chain.open(len(tokens)), 0, tokens))
