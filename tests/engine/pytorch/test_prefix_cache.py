"""Keeping, resuming, copying and growing a KV cache, on both backends, with and without sliding-window layers."""

import random
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from dsd_core.errors import OutOfCapacity
from dsd_engine.llama_cpp.kv_cache.session_kv import LlamaSessionCache
from dsd_engine.llama_cpp.planning import offload
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_engine.model import block_files
from dsd_engine.model.interface import SessionKvCache, Span, TreeRows, compute_alone
from dsd_engine.pytorch import kv_cache
from dsd_engine.pytorch.span import Span as TorchSpan
from tests.engine.llama_cpp import tiny_models
from tests.engine.pytorch.conftest import LAYERS, Tiny

TEXT = np.random.default_rng(7).integers(3, 96, 400).tolist()
OTHER = np.random.default_rng(8).integers(3, 96, 400).tolist()
NEARLY = {"atol": 0.1, "rtol": 0.0}
"""Other places in the cache, or other frames, round differently on llama.cpp; a wrong context is off by more than 1."""


@pytest.fixture(scope="module", params=["torch llama", "torch gemma3_text", "llama.cpp llama", "llama.cpp gemma3"])
def span(
    request: pytest.FixtureRequest, saved_families: dict[str, Tiny], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Span]:
    engine, family = request.param.split()
    if engine == "torch":
        yield TorchSpan.load(saved_families[family].source, range(LAYERS))
        return
    slides = [True, False, True, False] if family == "gemma3" else []
    path = tiny_models.write_model(tmp_path_factory.mktemp("kept") / "tiny.gguf", family, slides)
    [whole] = tiny_models.load(path)
    yield whole
    whole.close()


class Session:
    """A tree whose frames are lines of tokens."""

    def __init__(self, span: Span, memory: SessionKvCache | int = 100, length: int = 0) -> None:
        """With memory of its own for so many nodes, or one that begins with a line."""
        self.span = span
        self.memory = span.reserve(memory) if isinstance(memory, int) else memory
        self._begin(length)

    def _begin(self, length: int) -> None:
        self.parents = {node: node - 1 for node in range(1, length + 1)}
        self.positions = {node: node - 1 for node in range(length + 1)}
        self.last = length

    def read(self, tokens: Sequence[int], after: int | None = None, freed: Sequence[int] = ()) -> NDArray[np.float32]:
        """Scores [tokens, vocabulary] after each token of a line that hangs off the last node, or another one."""
        parent = self.last if after is None else after
        nodes = range(self.last + 1, self.last + 1 + len(tokens))
        parents = [parent, *nodes[:-1]]
        for node, above in zip(nodes, parents, strict=True):
            self.parents[node], self.positions[node] = above, self.positions[above] + 1
        self.last = nodes[-1]
        positions = np.array([self.positions[node] for node in nodes])
        arrays = np.array(nodes), np.array(parents), positions
        rows = TreeRows(self.memory, *arrays, freed, np.array(tokens), None, range(len(tokens)))
        scores = compute_alone(self.span, rows).scores
        assert scores is not None
        return scores

    @property
    def line(self) -> list[int]:
        """Nodes from the root's child down to the last one."""
        nodes = [self.last] if self.last else []
        while nodes and self.parents[nodes[-1]]:
            nodes.append(self.parents[nodes[-1]])
        return nodes[::-1]

    def keep(self, line: Sequence[int] | None = None) -> SessionKvCache:
        line = range(1, self.last + 1) if line is None else line
        self.span.keep(self.memory, line)
        self._begin(len(line))
        return self.memory


def alone(span: Span, tokens: Sequence[int]) -> NDArray[np.float32]:
    """Scores after the last tokens of a text, read at once by a session of its own."""
    session = Session(span, len(tokens))
    scores = session.read(tokens)
    session.memory.close()
    return scores


def disturb(span: Span) -> None:
    """Somebody else computes, and on llama.cpp takes the place of what is kept."""
    if isinstance(span, LlamaSpan):
        tiny_models.swap_out_prefixes(span)
    session = Session(span)
    session.read(OTHER[:60])
    session.memory.close()


@pytest.mark.sampled("core")
@pytest.mark.parametrize("is_disturbed", [False, True])
def test_a_resumed_session_gives_the_logits_of_an_uninterrupted_one(span: Span, is_disturbed: bool) -> None:
    expected = []
    for ends in (False, True):
        session = Session(span)
        session.read(TEXT[:40])
        if is_disturbed:
            disturb(span)
        if ends:
            session.keep()
            if is_disturbed:
                disturb(span)
            span.resume(session.memory, 40, 100)
            assert session.memory.capacity >= 100
            assert session.memory.nbytes >= span.kv_bytes(100)
        expected.append(np.concatenate([session.read(TEXT[40:50]), session.read(TEXT[50:51])]))
        session.memory.close()
    np.testing.assert_array_equal(*expected)


@pytest.mark.sampled("core")
@pytest.mark.parametrize("is_disturbed", [False, True])
def test_resuming_from_a_shorter_prefix_gives_the_logits_of_a_new_prefill(span: Span, is_disturbed: bool) -> None:
    """Sliding-window layers then need tokens that were outside the window at the end of the cached prefix."""
    for kept in (60, 33, 17, 1, 0):
        session = Session(span)
        session.read(TEXT[:60])
        memory = session.keep()
        if is_disturbed:
            disturb(span)
        span.resume(memory, kept, 120)
        found = Session(span, memory, kept).read(OTHER[:20])
        np.testing.assert_allclose(found, alone(span, [*TEXT[:kept], *OTHER[:20]])[kept:], **NEARLY)
        memory.close()


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_copied_kv_cache_and_its_source_continue_independently(span: Span, is_kept: bool) -> None:
    source = Session(span)
    source.read(TEXT[:50])
    if is_kept:
        source.keep()
    copies = [Session(span, span.copy(source.memory, range(1, length + 1), 90), length) for length in (50, 30)]
    assert [copy.memory.capacity for copy in copies] == [90, 90]
    for copy, length in zip(copies, (50, 30), strict=True):
        np.testing.assert_allclose(copy.read(OTHER[:20]), alone(span, [*TEXT[:length], *OTHER[:20]])[length:], **NEARLY)
    if is_kept:
        copies.append(Session(span, span.copy(source.memory, range(1, 21), 90), 20))
        np.testing.assert_allclose(copies[-1].read(OTHER[:9]), alone(span, [*TEXT[:20], *OTHER[:9]])[20:], **NEARLY)
        span.resume(source.memory, 50, 100)
    np.testing.assert_allclose(source.read(TEXT[50:60]), alone(span, TEXT[:60])[50:], **NEARLY)
    source.memory.close()
    disturb(span)
    found = copies[0].read(OTHER[20:25])
    np.testing.assert_allclose(found, alone(span, [*TEXT[:50], *OTHER[:25]])[70:], **NEARLY)
    for copy in copies:
        copy.memory.close()


def test_copying_freed_tokens_is_refused(span: Span) -> None:
    source = Session(span)
    source.read(TEXT[:50])
    source.keep()
    span.resume(source.memory, 20, 60)
    with pytest.raises(OutOfCapacity, match="prefill it again"):
        span.copy(source.memory, range(1, 51), 90)
    span.copy(source.memory, range(1, 21), 90).close()
    source.memory.close()


def test_one_branch_of_a_tree_can_be_cached_as_a_prefix(span: Span) -> None:
    """Freed tokens leave holes, and the cached tokens are renumbered."""
    session = Session(span)
    session.read(TEXT[:10])
    session.read(OTHER[:5], after=10)  # 11 to 15
    session.read(TEXT[10:20], after=10)  # 16 to 25
    session.read(OTHER[5:9], after=20)  # 26 to 29
    session.read(TEXT[20:30], after=25, freed=range(11, 16))  # 30 to 39
    session.read(OTHER[9:12], after=39)  # beyond the line
    session.keep([*range(1, 11), *range(16, 26), *range(30, 40)])
    copy = Session(span, span.copy(session.memory, range(1, 26), 60), 25)
    np.testing.assert_allclose(copy.read(OTHER[:9]), alone(span, [*TEXT[:25], *OTHER[:9]])[25:], **NEARLY)
    span.resume(session.memory, 30, 80)
    again = Session(span, session.memory, 30)
    np.testing.assert_allclose(again.read(TEXT[30:40]), alone(span, TEXT[:40])[30:], **NEARLY)
    again.memory.close()
    copy.memory.close()


@pytest.mark.faults("core")
def test_random_resumes_and_copies_give_the_logits_of_a_new_prefill(span: Span) -> None:
    """At each step, one session continues from a random position, is cached, is resumed, or is copied."""
    chance = random.Random(5)
    talks: list[tuple[Session, list[int], bool]] = []
    """Each with the text that it has read, and whether it is kept."""
    for _ in range(150):
        if len(talks) < 2:
            talks.append((Session(span, 300), [], False))
        session, text, is_kept = talks.pop(chance.randrange(len(talks)))
        length = chance.randint(len(text) // 2, len(text))
        if is_kept and chance.random() < 0.5:
            span.resume(session.memory, length, 300)
            talks.append((Session(span, session.memory, length), text[:length], False))
            continue
        if text and len(talks) < 6 and chance.random() < 0.3:
            copy = span.copy(session.memory, session.line[:length], 300)
            talks.append((Session(span, copy, length), text[:length], False))
        elif text and not is_kept and chance.random() < 0.3:
            session.keep(session.line)
            is_kept = True
        elif not is_kept:
            new = [chance.randrange(3, 96) for _ in range(chance.randint(1, 15))]
            found = session.read(new, after=session.line[length - 1] if length else 0)
            text = text[:length] + new
            np.testing.assert_allclose(found, alone(span, text)[length:], **NEARLY)
        talks.append((session, text, is_kept))
    for session, _, _ in talks:
        session.memory.close()


def test_growing_the_kv_cache_mid_generation_preserves_the_logits(span: Span) -> None:
    session = Session(span, 24)
    session.read(TEXT[:20])
    session.read(OTHER[:4])  # 21 to 24
    span.grow(session.memory, 5000)
    assert session.memory.capacity == 5000
    assert session.memory.nbytes == span.kv_bytes(5000)
    found = session.read(OTHER[4:60], after=24)
    np.testing.assert_allclose(found, alone(span, [*TEXT[:20], *OTHER[:60]])[24:], **NEARLY)
    other_branch = session.read(TEXT[20:30], after=20)
    np.testing.assert_allclose(other_branch, alone(span, TEXT[:30])[20:], **NEARLY)
    session.memory.close()
    assert session.memory.nbytes == 0


def test_out_of_memory_on_resume_grow_or_copy_leaves_sessions_intact(span: Span, monkeypatch: pytest.MonkeyPatch) -> None:
    session, kept = Session(span, 60), Session(span, 60)
    kept.read(TEXT[:50])
    session.read(TEXT[:50])
    kept.keep()
    capacities, sizes = [60, kept.memory.capacity], [session.memory.nbytes, kept.memory.nbytes]
    with monkeypatch.context() as patch:
        for module in (kv_cache, block_files, offload):
            patch.setattr(module, "available_bytes", lambda *_: 1 << 20)
        for attempt in refused(span, session.memory, kept.memory):
            with pytest.raises(OutOfCapacity):
                attempt()
    assert [session.memory.capacity, kept.memory.capacity] == capacities
    assert [session.memory.nbytes, kept.memory.nbytes] == pytest.approx(sizes, rel=0.1)  # bytes say whose they are
    span.resume(kept.memory, 50, 60)
    for each in (session, kept):
        np.testing.assert_allclose(each.read(TEXT[50:60]), alone(span, TEXT[:60])[50:], **NEARLY)
        each.memory.close()


def refused(span: Span, memory: SessionKvCache, kept: SessionKvCache) -> list[Any]:
    many = 1 << 20
    return [
        lambda: span.resume(kept, 50, many),
        lambda: span.grow(memory, many),
        lambda: span.copy(memory, range(1, 51), many),
        lambda: span.copy(kept, range(1, 51), many),
    ]


def test_closing_a_cached_prefix_frees_its_memory(span: Span) -> None:
    for is_disturbed in (False, True):
        session = Session(span)
        session.read(TEXT[:50])
        memory = session.keep()
        if is_disturbed:
            disturb(span)
        assert memory.nbytes >= span.kv_bytes(50)
        assert not memory.closed
        if isinstance(memory, LlamaSessionCache):
            assert (memory.stored is not None) == is_disturbed
        memory.close()
        memory.close()
        assert memory.closed
        assert memory.nbytes == 0


@pytest.mark.parametrize("span", ["torch llama", "torch gemma3_text"], indirect=True)
def test_a_resumed_prefix_gives_back_the_capacity_that_was_not_reserved(span: Span) -> None:
    session = Session(span, 300)
    session.read(TEXT[:10])
    session.read(OTHER[:25], after=10)
    session.read(TEXT[10:30], after=10)  # in slots beyond the new capacity
    session.keep([*range(1, 11), *range(36, 56)])
    span.resume(session.memory, 30, 40)
    assert (session.memory.capacity, session.memory.nbytes) == (40, span.kv_bytes(40))
    np.testing.assert_allclose(Session(span, session.memory, 30).read(TEXT[30:40]), alone(span, TEXT[:40])[30:], **NEARLY)
    session.memory.close()
