"""A turn and a round cost the same at any depth: a session, a stage's tree and each backend's bookkeeping, without a model."""

import tracemalloc
from functools import partial

import numpy as np
import pytest

from dsd_core.speculation.drafting.draft_cache import DraftCache, DraftCacheView
from dsd_core.speculation.drafting.guessers import MultiStep, NgramGuesser
from dsd_core.speculation.drafting.text_index import IndexCache
from dsd_core.speculation.events import Ask, Draft, LaneOpened, Send, VerdictsArrived
from dsd_core.speculation.prefix import packed
from dsd_core.speculation.prefix_hashes import BLOCK, HashedTokens, PrefixHashes
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.session import Session, SessionConfig
from dsd_core.speculation.stage_tree import StageTree
from dsd_engine.llama_cpp.kv_cache.branches import NewTokens
from dsd_engine.llama_cpp.kv_cache.sequences import SequenceAllocator
from dsd_engine.llama_cpp.recurrent.planner import StatePlanner
from dsd_engine.llama_cpp.recurrent.states import StateTree
from dsd_engine.model.prefix_archive import BLOCK_TOKENS
from dsd_engine.pytorch.slots import TreeSlots
from tests.counting import python_lines

SHALLOW, DEEP = 8 * BLOCK_TOKENS, 782 * BLOCK_TOKENS
CAPACITY, VOCABULARY = DEEP + 1000, 32
NEW_TOKENS, ANSWER_TOKENS = 32, 16


class Llama:
    def __init__(self, make_planner, depth):
        self.planner = make_planner()
        self.tree = self.planner.open_prefix(CAPACITY, depth)
        if isinstance(self.tree, StateTree):
            self.tree.anchor.node = self.tree.base
            self.planner.pool.on_restored(self.tree.anchor)
            self.tree.inputs.blocks = [np.zeros(BLOCK_TOKENS)] * (depth // BLOCK_TOKENS)

    def resume(self, kept):
        source, self.tree = self.tree, self.planner.copy_prefix(self.tree, range(1, len(self.tree.tokens)), CAPACITY)
        self.planner.close(source)
        self.planner.cut(self.tree, kept)

    def compute(self, placed):
        self.planner.free(self.tree, placed.freed)
        if isinstance(self.tree, StateTree):
            self.tree.inputs.rows.update(enumerate(placed.nodes, self.tree.number))
        arrival = NewTokens(self.tree, placed.nodes.tolist(), placed.parents.tolist(), [], placed.keep, wants_verdicts=True)
        self.tree.check(arrival.ids, arrival.parents)
        assert list(self.planner.plan([arrival], rows=512, asked=64))

    def keep(self, line):
        assert self.tree.has_cached(line)
        self.planner.keep(self.tree, line)


class Torch(TreeSlots):
    def __init__(self, depth):
        super().__init__(CAPACITY)
        self.begin(depth)

    def resume(self, kept):
        self.keep(range(1, kept + 1))

    def compute(self, placed):
        self.free(placed.freed)
        self.take(placed.nodes, placed.parents, placed.positions)


BACKENDS = {
    "attention": partial(Llama, lambda: SequenceAllocator(8, saved_inputs=1024)),
    "sliding": partial(Llama, lambda: SequenceAllocator(8, saved_inputs=1024, window=128)),
    "hybrid": partial(Llama, lambda: StatePlanner(32)),
    "pytorch": Torch,
}


class Agent:
    """A conversation whose turns leave out the previous answer. It has had one turn after `depth` cached tokens."""

    def __init__(self, backend, depth):
        self.backend, self.cache, self.indexes = BACKENDS[backend](depth), DraftCache(), IndexCache()
        self.prompt = packed(np.arange(depth) % VOCABULARY)
        self.turn()

    def turn(self):
        self.open()
        while self.session.answering:
            self.round()
        assert self.session.counts.cached_tokens == len(self.prompt) - NEW_TOKENS
        assert 0 < self.session.counts.wasted < self.session.counts.drafted
        self.drafter.close()
        end, _ = self.session.computed_prefix(1)
        self.backend.keep(self.stage.line(end)[0])

    def open(self):
        cached, self.prompt = self.prompt, self.prompt + self.prompt[:NEW_TOKENS]
        self.rule = ChoiceRule(SamplingParams(repetition_penalty=1.1, presence_penalty=0.1), answer_at=len(self.prompt))
        self.backend.resume(len(cached))
        self.stage, self.drafter = StageTree(CAPACITY, cached), MultiStep(NgramGuesser(self.indexes))
        self.session = Session(BlockingPolicy(3), SessionConfig(CAPACITY), draft_cache=DraftCacheView(self.cache, self.rule))
        self.session.step(LaneOpened(1, cached), 0.0)
        self.actions = self.session.step(Ask(self.prompt, ANSWER_TOKENS), 0.0)

    def round(self):
        while not isinstance(action := self.actions.pop(0), Send):
            if isinstance(action, Draft):
                proposals = self.drafter.propose(self.session.tree.contexts(action.parents), steps=action.steps, candidates=1)
                self.actions += self.session.step(action.answered(proposals), 0.0)
        self.stage.register(action.frame)
        self.backend.compute(self.stage.place(action.frame))
        asked, verdicts = [row for row in action.frame.nodes if row.wants_verdict], []
        for row, history in zip(asked, self.stage.paths([row.id for row in asked]), strict=True):
            logits = np.zeros(VOCABULARY, np.float32)
            logits[(row.token + (2 if row.token % 4 == 2 else 1)) % VOCABULARY] = 10
            verdicts.append(verdict(row.id, logits, self.rule, position=len(history), history=history))
        self.actions += self.session.step(VerdictsArrived(1, tuple(verdicts)), 0.0)


def peak_bytes(work):
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_turn_and_a_round_cost_the_same_at_any_depth(backend):
    turn_lines, round_lines, round_bytes = {}, {}, {}
    for depth in (SHALLOW, DEEP):
        agent = Agent(backend, depth)
        turn_lines[depth] = python_lines(agent.turn)
        agent.open()
        agent.round()
        agent.round()
        round_lines[depth] = python_lines(agent.round)
        round_bytes[depth] = min(peak_bytes(agent.round) for _ in range(2))  # An array may grow in one of them.
    assert turn_lines[DEEP] < 1.02 * turn_lines[SHALLOW]
    assert round_lines[DEEP] < 1.02 * round_lines[SHALLOW]
    if backend != "pytorch":  # Its attention mask has a column for each token.
        assert round_bytes[DEEP] < 1.2 * round_bytes[SHALLOW]


def test_hashing_takes_one_step_per_block_and_matching_none():
    tokens = np.arange(DEEP)
    cached, wanted = HashedTokens(tokens), PrefixHashes.of(packed(tokens))
    assert cached.match_length(wanted) == DEEP
    assert python_lines(lambda: PrefixHashes.of(packed(tokens))) < DEEP // BLOCK + 50
    assert python_lines(lambda: cached.match_length(wanted)) < 50
