"""The context that a draft model with another tokenizer reads."""

from random import Random

import pytest

from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.drafting.translation.text import TranslatedText
from tests.core.speculation.drafting.translation.vocabularies import byte_level, random_vocabulary, sentencepiece, translator


def tokens_of(contexts):
    return [tuple(contexts.trunk) + tail for tail in contexts.tails]


def read(pair, *texts):
    """Return what the drafter reads for the target's tokens with these texts."""
    tokens = [pair.target.find(text.encode() if isinstance(text, str) else text) for text in texts]
    [own] = tokens_of(TranslatedText(pair).translate(Contexts.after(*tokens)))
    return [pair.draft.text(token).decode() for token in own]


def test_tokens_are_split_and_merged_as_the_drafter_would_cut_the_text():
    pair = translator(byte_level("  ", "\n ", "\n\n", "\n  ", "\n\n  "), byte_level(":\n", ".\n\n", "  "))
    assert read(pair, "a", ":\n", "  ", "b") == ["a", ":", "\n  ", "b"]
    assert read(pair, "a", ".\n\n", "  ", "b") == ["a", ".", "\n\n  ", "b"]
    assert read(pair, "a", ".\n\n", "b") == ["a", ".", "\n", "\n", "b"]


def test_a_character_that_the_target_splits_reaches_the_drafter_whole():
    pair = translator(sentencepiece("中", "🙂"), byte_level(b"\xe4\xb8", b"\xad\xf0"))
    assert read(pair, "a", b"\xe4\xb8", b"\xad\xf0", b"\x9f", b"\x99", b"\x82") == ["a", "中", "🙂"]


def test_the_drafter_reads_a_chat_in_its_own_markers():
    harmony = byte_level("<|start|>", "<|message|>", "<|end|>", "<|channel|>", "<|call|>", "user")
    chat = "<|start|>", "user", "<|message|>", "a", "<|end|>"
    chatml = translator(byte_level("<|im_start|>", "<|im_end|>", "user"), harmony)
    assert read(chatml, *chat) == ["<|im_start|>", "user", "\n", "a", "<|im_end|>"]
    assert read(chatml, "user", "<|channel|>", "a", "<|call|>") == ["user", "\n", "a", "<|im_end|>"]
    gemma = translator(sentencepiece("<bos>", "<start_of_turn>", "<end_of_turn>", "user"), harmony)
    assert read(gemma, *chat) == ["<bos>", "<start_of_turn>", "user", "\n", "a", "<end_of_turn>"]
    assert "".join(read(translator(byte_level(), harmony), *chat)) == "".join(chat)


@pytest.mark.parametrize("seed", range(10))
def test_growing_and_rewinding_give_what_a_new_translation_gives_with_all_bytes(seed):
    random = Random(seed)
    pair = translator(random_vocabulary(random), random_vocabulary(random))
    text, trunk, common = TranslatedText(pair), (), [*range(257, len(pair.target)), 10, 11, 32, 33, 173, 174]
    for _ in range(20):
        trunk = trunk[: random.choice([len(trunk), random.randint(0, len(trunk))])]
        trunk += tuple(random.choices(common, k=random.choice([0, 1, 2, 70])))
        tail = tuple(random.choices(common, k=3))
        [own] = tokens_of(text.translate(Contexts(trunk, (tail,))))
        assert [own] == tokens_of(TranslatedText(pair).translate(Contexts(trunk, (tail,))))
        assert b"".join(map(pair.draft.text, own)) == b"".join(map(pair.target.text, trunk + tail))


def test_a_growing_text_never_rewinds_the_drafters_trunk():
    pair = translator(byte_level("aa", "aaa", "aaaa", "ab"), byte_level())
    text, tokens = TranslatedText(pair), Random(0).choices(b"aab", k=200)
    trunks = [text.translate(Contexts.after(*tokens[:length])).trunk for length in range(1, 200)]
    assert all(trunk.shares_list_with(trunks[0]) for trunk in trunks)
