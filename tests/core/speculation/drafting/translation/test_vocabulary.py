"""A vocabulary as bytes."""

from random import Random

import pytest

from dsd_core.speculation.drafting.translation.vocabulary import ByteVocabulary
from tests.core.speculation.drafting.translation.vocabularies import PARTS, byte_level, random_vocabulary, sentencepiece


def spelled(vocabulary, text):
    return [vocabulary.text(token) for token in vocabulary.encode(text.encode())]


@pytest.mark.parametrize("kind", [byte_level, sentencepiece])
def test_earlier_tokens_merge_first_and_unknown_characters_become_bytes(kind):
    vocabulary = ByteVocabulary.of(kind("bc", "ab", " a", "中", "中中"))
    assert spelled(vocabulary, " abc") == [b" a", b"bc"]
    assert spelled(vocabulary, "中中é") == ["中中".encode(), b"\xc3", b"\xa9"]


def test_a_character_is_preferred_to_its_byte_fallback():
    names = sentencepiece("a")
    assert ByteVocabulary.of(names).find(b"a") == names["a"]


def test_added_tokens_stand_for_their_names_and_padding_for_nothing():
    vocabulary = ByteVocabulary.of(byte_level() | {"<｜User｜>": 260, "beyond": 300}, size=280)
    assert vocabulary.text(260) == "<｜User｜>".encode()
    assert [vocabulary.text(token) for token in (258, 300, 1 << 30)] == [b""] * 3
    assert (vocabulary.find(b""), vocabulary.find(b"beyond")) == (None, None)


@pytest.mark.parametrize("seed", range(10))
def test_searches_agree_with_a_scan_and_encoding_loses_no_byte(seed):
    random = Random(seed)
    vocabulary = ByteVocabulary.of(random_vocabulary(random))
    texts = list(map(vocabulary.text, range(len(vocabulary))))
    for _ in range(30):
        text = "".join(random.choices(PARTS, k=4)).encode()[random.randrange(2) :][: random.randint(1, 9)]
        assert b"".join(map(vocabulary.text, vocabulary.encode(text))) == text
        assert texts[vocabulary.longest_prefix(text)] == max(filter(text.startswith, texts), key=len)
        longer = [token for token, each in enumerate(texts) if each.startswith(text) and each != text]
        assert sorted(vocabulary.extensions(text)) == longer
