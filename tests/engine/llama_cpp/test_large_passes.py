"""Passes of thousands of rows: their memory, and what happens when it runs out."""

import os
import re
import sys
from contextlib import closing
from pathlib import Path
from textwrap import dedent

import numpy as np
import pytest

from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.model.memory_options import MemoryOptions
from tests.engine.llama_cpp import tiny_models
from tests.engine.llama_cpp.tiny_models import VOCABULARY, WIDTH, Chain, Frame, write_model

TOKENS = np.random.default_rng(7).integers(0, VOCABULARY, 2048).tolist()
LARGE = MemoryOptions(pass_rows=2048)


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("llama") / "tiny.gguf", "llama")


@pytest.fixture
def passes(monkeypatch):
    seen, run = [], LlamaContext.run

    def recorded(context, planned, frames):
        run(context, planned, frames)
        seen.append(len(planned.rows))

    monkeypatch.setattr(LlamaContext, "run", recorded)
    return seen


@pytest.fixture
def with_little_memory(tmp_path, monkeypatch):
    """Return a function that makes new workers run `failure` in place of a pass of more than 200 rows."""

    def install(failure, limit=200):
        code = f"""
            import os
            from dsd_engine.llama_cpp.worker.graph_runner import GraphRunner
            decode = GraphRunner.decode
            GraphRunner.decode = lambda *given: {failure} if given[2].n_tokens > {limit} else decode(*given)
        """
        (tmp_path / "sitecustomize.py").write_text(dedent(code))
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    return install


def prefill(chain, kv_caches, start, stop):
    frame = Frame(kv_caches, range(start + 1, stop + 1), range(start, stop), TOKENS[start:stop], asked=[stop - start - 1])
    return chain.compute(frame)[0]


@pytest.mark.faults("gguf")
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_large_vocabulary_neither_shrinks_a_first_spans_pass_nor_takes_memory(tmp_path, monkeypatch, passes):
    vocab_size = 150_000
    monkeypatch.setitem(tiny_models.METADATA, "vocab_size", vocab_size)
    for name in ("token_embd", "output"):
        monkeypatch.setitem(tiny_models.OUTER, name, (WIDTH, vocab_size))
    with closing(Chain(write_model(tmp_path / "wide.gguf", "llama"), 2, options=LARGE)) as chain:
        prefill(chain, chain.open(2048), 0, 2048)
        status = Path(f"/proc/{chain.spans[0].context.worker.pid}/status").read_text()
    assert passes == [2048, 2048]
    assert 1024 * int(re.search(r"VmHWM:\s*(\d+)", status)[1]) < 4 * vocab_size * 2048 / 4


@pytest.mark.faults("gguf")
def test_a_pass_that_does_not_fit_is_retried_smaller_and_all_sessions_go_on(llama, with_little_memory, passes):
    with closing(Chain(llama)) as whole:
        expected = prefill(whole, whole.open(500), 0, 500)
    with_little_memory("-2")
    with closing(Chain(llama, 2, options=LARGE)) as chain:
        other = chain.open(500)
        prefill(chain, other, 0, 100)
        passes.clear()
        np.testing.assert_allclose(prefill(chain, chain.open(500), 0, 500), expected, atol=0.1)
        assert max(passes) == 192
        assert [span.max_pass_rows for span in chain.spans] == [192, 192]
        np.testing.assert_allclose(prefill(chain, other, 100, 500), expected, atol=0.1)


@pytest.mark.faults("gguf")
def test_a_worker_that_a_pass_has_killed_restarts_with_smaller_passes(llama, with_little_memory):
    with_little_memory("os._exit(1)")
    with closing(Chain(llama, options=LARGE)) as chain:
        with pytest.raises(PeerLost):
            prefill(chain, chain.open(500), 0, 300)
        assert np.isfinite(prefill(chain, chain.open(500), 0, 300)).all()


@pytest.mark.faults("gguf")
def test_a_frame_is_refused_if_even_the_smallest_pass_does_not_fit(llama, with_little_memory):
    with_little_memory("-2", limit=10)
    with closing(Chain(llama)) as chain:
        with pytest.raises(OutOfCapacity, match="no memory for a pass"):
            prefill(chain, chain.open(), 0, 100)
        assert np.isfinite(prefill(chain, chain.open(), 0, 10)).all()


@pytest.mark.faults("gguf")
def test_a_context_whose_buffers_do_not_fit_gets_smaller_passes(llama, tmp_path, monkeypatch):
    code = """
        from dsd_engine.llama_cpp.worker.context import _Span
        create = _Span._create_context
        _Span._create_context = lambda span, params, outputs: None if params.n_ubatch > 300 else create(span, params, outputs)
    """
    (tmp_path / "sitecustomize.py").write_text(dedent(code))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with closing(Chain(llama, options=LARGE)) as chain:
        assert chain.spans[0].max_pass_rows == 256
