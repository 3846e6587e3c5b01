"""An oversized text is refused after work that the context bounds, and a text that fits never is."""

import random

import pytest

from dsd_client.processing.prompt_length import PIECE_CHARACTERS, refuse_oversized
from dsd_client.processing.target_model import TargetModel
from dsd_core.errors import PromptTooLong
from tests.client.chats import chat_answer
from tests.conftest import swarm_of
from tests.swarm_client import swarm_client
from tests.tokenizer_families import build_family, family_model  # noqa: F401

PARTS = ("the quick fox ", " ", "\n", "é", "日本語", "🙂", "<|end|>", "</s>", "12345", '{"name": true}')


@pytest.mark.faults("sessions")
def test_a_text_that_fits_passes_and_the_reported_count_is_a_lower_bound(family_model):  # noqa: F811
    target, draw = TargetModel.of(family_model.source), random.Random(0)
    for _ in range(3):
        text = "".join(draw.choices(draw.sample(PARTS, 3), k=2 * PIECE_CHARACTERS))
        exact = target.tokens(text)
        assert target.tokens(text, context=len(exact)) == exact
        with pytest.raises(PromptTooLong, match="has at least") as refusal:
            target.tokens(text, context=len(exact) // 2)
        assert len(exact) // 2 < refusal.value.prompt_tokens <= len(exact)
    target.close()


def test_the_work_is_bounded_by_the_context():
    pieces = []
    with pytest.raises(PromptTooLong):
        refuse_oversized("word " * 800_000, 32_768, lambda piece: pieces.append(piece) or piece.split())
    assert sum(len(piece.split()) for piece in pieces) < 1.5 * 32_768


def test_a_text_with_fewer_bytes_than_the_context_is_not_tokenized_twice():
    pieces = []
    refuse_oversized("word " * 6000, 32_768, lambda piece: pieces.append(piece) or piece.split())
    assert pieces == []


def test_only_one_piece_of_a_long_text_that_fits_is_tokenized_twice():
    pieces = []
    refuse_oversized("word " * 30_000, 32_768, lambda piece: pieces.append(piece) or piece.split())
    assert len(pieces) == 1


def test_a_sparse_beginning_does_not_let_a_huge_text_pass():
    with pytest.raises(PromptTooLong):
        refuse_oversized(" " * 10_000 + "a " * 800_000, 32_768, str.split)


@pytest.mark.faults("sessions")
async def test_the_sdk_refuses_early_and_a_closed_client_leaves_no_tokenizer_process(quiet, tmp_path):
    model = build_family("bpe-gguf", tmp_path)
    async with swarm_of(model) as swarm, swarm_client(swarm.addresses, str(model), "none") as client:
        with pytest.raises(PromptTooLong, match="has at least"):
            await client.generate("word " * 800_000)
        with pytest.raises(PromptTooLong, match="has at least"):
            await chat_answer(client, [{"role": "user", "content": "word " * 800_000}])
        tokens, workers = client.target.tokens("the fox"), list(client.target.tokenizer._process._running)
    assert [worker.ended for worker in workers] == [True]
    assert client.target.tokens("the fox") == tokens
    client.target.close()
