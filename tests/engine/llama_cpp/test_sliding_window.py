"""Sliding-window layers that evict old tokens give the logits of layers that keep them all."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np
import pytest

from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_engine.llama_cpp.kv_manager.sliding_window import SlidingWindowManager
from dsd_engine.model.memory_options import MemoryOptions
from tests.engine.llama_cpp.tiny_models import VOCABULARY, Chain, Frame, swap_out_prefixes, write_model
from tests.scale import count

pytestmark = [pytest.mark.scaled("gguf"), pytest.mark.rotating]

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")

WINDOW, ROLLBACK = 64, 256
"""A session then has five windows and four sequences, like Gemma 3's."""
ROUNDING = 0.05


class Session:
    """One token tree on an evicting chain and on one with --swa-full. `close` compares their logits."""

    share = 1.0
    """The share of rows that must agree. Rounding can give a few rows other experts."""

    def __init__(self, chains: Sequence[Chain], seed: int, source: "Session | None" = None) -> None:
        self.chains, self.random = chains, np.random.default_rng(seed)
        self.errors = [0.0]
        if source is None:
            self.memories = [chain.open(200) for chain in chains]
        else:
            copies = iter([span.copy(memory, source.line, len(source.line)) for span, memory in source.places()])
            self.memories = [[next(copies) for _ in chain.spans] for chain in chains]
        self.restart(len(source.line) if source else 0)

    def restart(self, length: int) -> None:
        self.line, self.last, self.drafts, self.freed = list(range(1, length + 1)), length, [], []

    def places(self) -> list:
        pairs = zip(self.chains, self.memories, strict=True)
        return [place for chain, memories in pairs for place in zip(chain.spans, memories, strict=True)]

    def append(self, rows: int) -> None:
        """Commit one branch of the drafts, and `rows` more tokens."""
        self.settle()
        nodes = range(self.last + 1, self.last + 1 + rows)
        self.compute(nodes, [self.line[-1] if self.line else 0, *nodes[:-1]])
        self.line += nodes

    def draft(self, branches: int) -> None:
        """Leave branches of two tokens in flight."""
        self.settle()
        self.drafts = [(self.last + 1 + 2 * branch, self.last + 2 + 2 * branch) for branch in range(branches)]
        parents = [parent for first, _ in self.drafts for parent in (self.line[-1], first)]
        self.compute([node for branch in self.drafts for node in branch], parents)

    def settle(self) -> None:
        if self.drafts:
            self.line += self.drafts.pop(int(self.random.integers(len(self.drafts))))
        self.freed += [node for branch in self.drafts for node in branch]
        self.drafts = []

    def roll_back(self, tokens: int) -> None:
        self.settle()
        self.freed += self.line[-tokens:]
        del self.line[-tokens:]

    def compute(self, nodes: Sequence[int], parents: Sequence[int]) -> None:
        for span, memory in self.places():
            span.grow(memory, max(memory.capacity, len(self.line) + len(nodes)))
        tokens, freed = self.random.integers(VOCABULARY, size=len(nodes)), self.freed
        self.last, self.freed = nodes[-1], []
        pairs = zip(self.chains, self.memories, strict=True)
        [found], [expected] = (chain.compute(Frame(memories, nodes, parents, tokens, freed)) for chain, memories in pairs)
        self.errors += (abs(found - expected).max(axis=1) / expected.std()).tolist()

    def keep(self) -> None:
        for span, memory in self.places():
            span.keep(memory, self.line)
        self.restart(len(self.line))

    def resume(self, length: int) -> None:
        for span, memory in self.places():
            span.resume(memory, length, length + 1)
        self.restart(length)

    def close(self) -> None:
        for _, memory in self.places():
            memory.close()
        assert np.quantile(self.errors, self.share) < ROUNDING


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_model(tmp_path_factory.mktemp("window") / "gemma3.gguf", "gemma3", [True, False, True, True], window=WINDOW)


@pytest.fixture(scope="module")
def chains(model: Path) -> Iterator[list[Chain]]:
    with evicting_and_full(model, 2) as chains:
        yield chains


@contextmanager
def evicting_and_full(model: Path, *borders: int) -> Iterator[list[Chain]]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dsd_engine.llama_cpp.sizing.sliding_window.MAX_ROLLBACK_TOKENS", ROLLBACK)
        patch.setattr("dsd_engine.llama_cpp.kv_manager.sliding_window.EVICTION_TOKENS", 16)
        patch.setattr("dsd_engine.llama_cpp.sizing.full_attention.INITIAL_CELLS", 512)
        with closing(Chain(model, *borders)) as evicting, closing(Chain(model, options=MemoryOptions(swa_full=True))) as full:
            assert all(isinstance(span.manager, SlidingWindowManager) for span in evicting.spans)
            assert not isinstance(full.spans[0].manager, SlidingWindowManager)
            yield [evicting, full]


def long_session(chains: Sequence[Chain], tokens: int = 1200) -> Session:
    session = Session(chains, 0)
    for _ in range(tokens // 100):
        session.append(100)
    return session


@pytest.mark.faults("gguf")
def test_logits_match_a_full_cache_with_more_branches_than_sequences(chains: list[Chain]) -> None:
    with closing(long_session(chains)) as session:
        span = chains[0].spans[0]
        assert span.context.size.window_cells == WINDOW + ROLLBACK < span.context.size.cells
        for _ in range(3):
            session.draft(20)
        session.roll_back(200)
        session.append(10)


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("seed", range(count(1, 10, 100)))
def test_logits_match_a_full_cache_through_drafts_rollbacks_and_shared_prefixes(chains: list[Chain], seed: int) -> None:
    random, sessions = np.random.default_rng(seed), [Session(chains, seed), Session(chains, seed + 1)]
    for turn in range(20):
        for session in sessions:
            session.append(int(random.integers(60, 120)))
            if random.random() < 0.3:
                session.roll_back(int(random.integers(1, 60)))
            session.draft(int(random.integers(1, 9)))  # other sessions resize the cache while these are in flight
        first = sessions[0]
        if turn in (5, 14):
            first.append(1)
            sessions.append(Session(chains, turn, first))
        elif turn % 4 == 3:
            first.append(1)
            first.keep()
            if turn % 8 == 3:
                swap_out_prefixes(*(span for span, _ in first.places()))
                sessions[1].append(1)
            first.resume(len(first.line) - int(random.choice([0, 50])))
    for session in sessions:
        session.close()


@pytest.mark.faults("gguf")
def test_logits_match_a_full_cache_with_many_short_sessions_beside_a_long_one(chains: list[Chain]) -> None:
    sessions = [long_session(chains, 500), *(Session(chains, seed) for seed in range(20))]
    for session in sessions:
        session.append(3)
        session.draft(3)
    for session in sessions:
        session.append(1)
        session.close()


@pytest.mark.faults("gguf")
@pytest.mark.parametrize(("answer", "is_swapped"), [(250, False), (600, False), (600, True)])
def test_a_turn_may_drop_reasoning_and_tool_steps_that_outlast_the_window(
    chains: list[Chain], answer: int, is_swapped: bool
) -> None:
    with closing(long_session(chains, 400)) as session:
        for is_tool_step in (False, True):
            session.keep()
            session.resume(len(session.line))
            for _, memory in session.places():
                memory.is_tool_step = is_tool_step
            for _ in range(answer // 50):
                session.append(50)
        for length in (400 + answer - 20, 403):
            session.keep()
            assert not session.memories[0][0].has_window(length)
            if is_swapped:
                swap_out_prefixes(*chains[0].spans)
            del session.line[length:]
            with closing(Session(chains, 1, session)) as copied:
                copied.append(5)
            session.resume(length)
            session.draft(3)
            session.append(5)


def test_a_rollback_beyond_the_kept_tokens_is_refused(chains: list[Chain]) -> None:
    with closing(long_session(chains, 600)) as session:
        span, memory = session.places()[0]
        with pytest.raises(OutOfCapacity, match="window before token 100 has left the KV cache; prefill it again"):
            span.copy(memory, session.line[:100], 200)
        session.roll_back(400)
        with pytest.raises(PeerLost, match="window before token 200 has left the KV cache; open the session again"):
            session.append(1)
        assert not span.context.worker.ended


def test_a_session_reserves_sliding_layers_only_up_to_its_window(chains: list[Chain]) -> None:
    token_bytes = 2 * 2 * 16 * 2  # keys and values of two heads in f16
    assert chains[0].spans[0].kv_bytes(10_000) == token_bytes * (10_000 + WINDOW + ROLLBACK)
    assert chains[1].spans[0].kv_bytes(10_000) == token_bytes * 10_000 * 4
