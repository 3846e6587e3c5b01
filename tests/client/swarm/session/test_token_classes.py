"""Token classes, and the key tokens that adaptive acceptance never relaxes."""

import pytest
from transformers import AutoTokenizer

from dsd_client.swarm.session.token_classes import TokenClass, classify, key_tokens
from dsd_engine.weights import toy_model


@pytest.mark.parametrize(
    ("expected", "texts"),
    [
        (TokenClass.WORD, [" the", "apples", " That", ".", ", ", "'s", "well-known", " é"]),
        (TokenClass.NUMBER, ["7", " 12", "x2", " three", "Half", "½", " dozen", " ", " sixty"]),
        (TokenClass.QUANTIFIER, [" each", "All"]),
        (TokenClass.OPERATOR, ["+", " -", " * ", "=", "<", "%", " $", "**", " minus", "≤"]),
        (TokenClass.NEGATION, [" not", "No", "n't", " never", " without", ",not", " hardly", " dont"]),
        (TokenClass.NEGATION, [" isn", " Doesn", " don", " can", " won", "'t", "’t", "n’t", " can’t"]),
        (TokenClass.NEGATION, [" un", "In", " im", " dis", " non", " imp", " incor", " unable", " illegal", " useless"]),
        (TokenClass.WORD, [" into", " important", " understand", " image", " iron", " done", " wonder", " note", " lesson"]),
        (TokenClass.NAME, [" return", "self", "is_prime", "maxValue", "True"]),
        (TokenClass.STRUCTURE, ["\n", "    ", "(", '"', " '", "’", " “", "####", "\\", ":", "\ufffd"]),
        (TokenClass.END, [""]),
    ],
)
def test_token_texts_are_assigned_their_classes(expected: TokenClass, texts: list[str]) -> None:
    assert {text: classify(text) for text in texts} == dict.fromkeys(texts, expected)


def test_all_but_words_and_quantifiers_are_always_key() -> None:
    tokenizer = AutoTokenizer.from_pretrained(toy_model.TARGET)
    key = key_tokens(tokenizer, len(tokenizer) + 3)
    assert key is not None
    assert {*tokenizer.all_special_ids, *tokenizer.encode("+ = (not)")} <= key.always
    assert {*tokenizer.encode("127 5")} <= key.always
    assert not key.always & key.quantifiers
    assert not (key.always | key.quantifiers) & {*tokenizer.encode("That gives how many apples there remain")}
    assert tokenizer.encode(" aren't")[:1] == tokenizer.encode(" are")
    assert {*tokenizer.encode(" are")} <= key.always, "in this vocabulary it begins a negation"
    assert set(range(len(tokenizer), len(tokenizer) + 3)) <= key.always


def test_a_byte_level_vocabulary_has_no_key_token_classes() -> None:
    class Bytes:
        all_special_ids = ()

        def __len__(self) -> int:
            return 256

        def encode(self, text: str, add_special_tokens: bool) -> list[int]:
            return list(text.encode())

        def batch_decode(self, tokens: list[list[int]]) -> list[str]:
            return [bytes(token).decode("utf-8", "replace") for token in tokens]

    assert key_tokens(Bytes(), 256) is None
