"""Where a hybrid's checkpoints lie, which of them stay, and what they cost. It runs on the model of llama.cpp's memory."""

from random import Random

import pytest

from dsd_core.speculation.prefix_hashes import BLOCK
from dsd_engine.llama_cpp.recurrent.checkpoints import Checkpoint, spaced_lengths
from dsd_engine.weights.gguf.recurrent import MAX_CHECKPOINTS
from dsd_node.stage.replay import MAX_INLINE_ROWS
from tests.engine.llama_cpp.recurrent.model_library import Library
from tests.engine.llama_cpp.recurrent.test_planner import chain
from tests.scale import count

pytestmark = [pytest.mark.scaled("gguf"), pytest.mark.rotating]


class Conversation:
    """The turns of one cached prefix on a stage whose passes have `chunk` rows."""

    def __init__(self, chunk=512):
        self.library, self.chunk, self.length, self.most = Library(), chunk, 0, 0
        self.tree = self.library.planner.open(1 << 20)

    def ask(self, kept, length, boundaries=(), kind=Checkpoint.PROMPT):
        """Prefill a prompt that shares `kept` tokens with the last one. Return how many tokens were not computed again."""
        library, tree, checkpoints = self.library, self.tree, self.tree.checkpoints
        library.planner.cut(tree, kept)
        library.passes.clear()
        checkpoints.prompt_tokens, checkpoints.boundaries, checkpoints.prompt_kind = length, boundaries, kind
        is_long_replay = tree.resumable_length(tree.tokens[kept]) < kept - MAX_INLINE_ROWS
        while is_long_replay and tree.resumable_length(tree.tokens[kept]) < kept:
            tree.replay(tree.tokens[kept], self.chunk)
            library.run(library.planner.passes([tree], rows=512, asked=8))
        for start in range(kept, length, self.chunk):
            stop = min(length, start + self.chunk)
            library.compute({tree: chain(range(start + 1, stop + 1), start, stop)}, asks=stop == length)
            self.most = max(self.most, len(library.checkpoints))
        library.planner.keep(tree, range(1, length + 1))
        self.length = length
        return length - sum(library.passes)

    @property
    def checkpoints(self):
        return sorted((state.length, kind.name) for state, kind in self.tree.checkpoints.saved.items())


def test_the_system_prompts_checkpoint_outlasts_questions_tool_steps_and_edits():
    chat = Conversation()
    chat.ask(0, 330, [300])
    for turn in range(6):
        chat.ask(chat.length - 3, chat.length + 400, [300, chat.length + 290])
        chat.ask(chat.length - 3, chat.length + 30, [300], Checkpoint.STEP)
        chat.ask(chat.length - 70 - turn, chat.length, [300])
    assert chat.most == MAX_CHECKPOINTS
    assert chat.ask(301, 330, [300]) == 300


@pytest.mark.parametrize(("document", "question"), [(800, 30), (1500, 120), (2500, 120), (2500, 400)])
def test_a_second_question_replays_a_fifth_of_a_document_at_most(document, question):
    chat = Conversation()
    chat.ask(0, document + question)
    cached = chat.ask(document // BLOCK * BLOCK, document + question)
    assert cached >= max(0.8 * (document + question), document + question - 512)


@pytest.mark.parametrize(("length", "boundaries"), [(1520, [1500]), (1700, [1500]), (1504, [1500]), (2620, [])])
def test_a_first_prompt_takes_at_most_two_passes_besides_its_chunks(length, boundaries):
    chat = Conversation()
    chat.ask(0, length, boundaries)
    assert len(chat.library.passes) <= -(-length // 512) + 2


def test_a_replay_takes_the_boundary_that_an_earlier_request_did_not_name():
    chat = Conversation()
    chat.ask(0, 500)
    assert [chat.ask(301, 400, [300]) for _ in range(2)] == [0, 300]


@pytest.mark.parametrize("tokens", [641, 3000, 20_000, 250_000])
def test_spaced_checkpoints_are_few_and_end_blocks_within_their_message(tokens):
    lengths = list(spaced_lengths(70, 70 + tokens))
    assert 1 <= len(lengths) <= 5
    assert all(70 < length < 70 + tokens and length % BLOCK == 0 for length in lengths)


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize("seed", range(count(1, 8)))
def test_stages_with_passes_of_other_sizes_keep_the_same_few_checkpoints_whatever_the_boundaries(seed):
    random, stages = Random(seed), [Conversation(chunk) for chunk in (80, 512)]
    for _ in range(8 if seed == 0 else 16):
        before = stages[0].length
        kept = max(0, before - random.choice([0, 3, 3, 40, 700]))
        length = kept + random.choice([20, 300, 700, 700 if seed == 0 else 3000])
        boundaries = [random.randrange(length + 50) for _ in range(random.choice([0, 4, 40]))]
        kind = random.choice([Checkpoint.PROMPT, Checkpoint.STEP])
        one, other = ((stage.ask(kept, length, boundaries, kind), stage.checkpoints) for stage in stages)
        assert one == other
    assert max(stage.most for stage in stages) <= MAX_CHECKPOINTS
