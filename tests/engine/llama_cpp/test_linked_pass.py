"""A worker checks late inputs as its parent checks those of a frame, and computes nothing from any others."""

import struct
from random import Random

import numpy as np
import pytest

from dsd_engine.llama_cpp.ipc.linked_pass import LINKED, MISSING, LinkedPass
from dsd_engine.llama_cpp.ipc.messages import Message
from dsd_engine.llama_cpp.ipc.value_range import MAX_HIDDEN_MAGNITUDE
from dsd_engine.llama_cpp.worker.linked_pass import HEADER, LinkedPasses, read_inputs
from tests.scale import count

SESSION, PARENT, VOCABULARY, WIDTH, END = bytes(range(16)), 7, 100, 8, 99
LINKED_PASS = LinkedPass("compute", SESSION.hex(), PARENT, rows=2, target=0, source=1, vocab_size=VOCABULARY, end_tokens=[END])


def message(tokens, states=b"", session=SESSION, parent=PARENT):
    return HEADER.pack(session, parent, len(tokens)) + struct.pack(f"<{len(tokens)}i", *tokens) + bytes(states)


def states_with(value):
    states = np.ones((2, WIDTH), np.float32)
    states[1, 3] = value
    return states.tobytes()


def read(content, *, is_first):
    inputs = np.zeros(2, np.int32) if is_first else np.zeros((2, WIDTH), np.float32)
    return read_inputs(memoryview(content), inputs, LINKED_PASS), inputs


def test_a_first_stage_takes_as_many_tokens_as_its_frame_has_rows():
    tokens, inputs = read(message([4, END, 6]), is_first=True)
    assert tokens.tolist() == inputs.tolist() == [4, END]


def test_a_later_stage_takes_tokens_and_hidden_states():
    tokens, inputs = read(message([4, 5], states_with(2.5)), is_first=False)
    assert (tokens.tolist(), inputs.tobytes()) == ([4, 5], states_with(2.5))


@pytest.mark.parametrize("tokens", [[], [4], [-1, 5], [4, VOCABULARY], [END, 5]])
@pytest.mark.parametrize("is_first", [True, False])
def test_too_few_tokens_those_outside_the_vocabulary_and_an_end_token_are_refused(tokens, is_first):
    assert read(message(tokens, b"" if is_first else states_with(0.0)), is_first=is_first)[0] is None


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf, 2 * MAX_HIDDEN_MAGNITUDE])
def test_hidden_states_out_of_range_are_refused(value):
    assert read(message([4, 5], states_with(value)), is_first=False)[0] is None


@pytest.mark.sampled("core")
def test_a_damaged_message_is_refused_or_gives_valid_inputs():
    random, accepted = Random(0), 0
    for _ in range(count(2000, 50_000)):
        is_first = random.random() < 0.5
        whole = message([4, 5], b"" if is_first else states_with(0.0))
        content = bytearray(whole[: random.choice((len(whole), random.randrange(len(whole))))])
        content += random.randbytes(random.choice((0, 0, 1, 4)))
        for _ in range(random.randrange(3) if content else 0):
            content[random.randrange(len(content))] = random.choice((0, 1, 0x7F, 0xFF, random.randrange(256)))
        tokens, inputs = read(content, is_first=is_first)
        if tokens is not None:
            accepted += 1
            assert len(tokens) == 2
            assert 0 <= tokens.min() <= tokens.max() < VOCABULARY
            assert np.abs(inputs).max() < MAX_HIDDEN_MAGNITUDE
            assert is_first or len(content) == len(whole)
    assert accepted


class QueuedLink:
    def __init__(self, *messages):
        self._messages = list(messages)

    def receive(self, link, wait, deadline):
        return memoryview(self._messages.pop(0)) if self._messages else None


def run(*messages):
    """Return the reply to a first stage's request, and the tokens that were computed."""
    computed = []

    def compute(request):
        computed.extend(request.arrays[1].tolist())
        return Message("computed")

    passes = LinkedPasses(QueuedLink(*messages), {"compute": compute}, lambda _: None, lambda _: None)
    return passes.run(Message(LINKED, {LINKED: LINKED_PASS}, [np.empty(0), np.array([1, 0, 0], np.int32)])).kind, computed


def test_messages_for_other_frames_are_skipped_and_recomputed_rows_keep_their_inputs():
    others = message([8, 8], parent=PARENT - 1), message([9, 9], session=bytes(16)), b"", b"short"
    assert run(*others, message([4, 5])) == ("computed", [1, 4, 5])


@pytest.mark.parametrize("messages", [(), (message([4, 5])[:-1],)])
def test_without_valid_inputs_nothing_is_computed(messages):
    assert run(*messages) == (MISSING, [])
