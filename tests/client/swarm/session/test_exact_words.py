"""Whole negations and names before the real rule, in the pieces that a tokenizer makes of them.

`tests/faults/gguf/test_real_vocabularies.py` repeats these tests on llama.cpp's vocabularies.
"""

import math

import pytest
from transformers import AutoTokenizer

from dsd_client.swarm.session.token_classes import key_tokens, token_texts
from dsd_core.speculation.acceptance.acceptance import MAX_TOLERANCE_NATS, Adaptive
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.tree import TreeToken
from dsd_engine.weights import toy_model

CONTRACTIONS = """isn't aren't wasn't weren't don't doesn't didn't hasn't haven't hadn't can't couldn't won't wouldn't shan't
shouldn't mustn't mightn't needn't ain't"""
NEGATIONS = "not no never none nor neither nothing nobody nowhere cannot without unless hardly rarely dont isnt NOT DON'T"
PREFIXED = """unable unsafe unlikely unhappy unimportant uninformed unconstitutional impossible improbable immoral imbalanced
incorrect inaccurate invalid insufficient intolerant illegal illogical irrelevant irregular disagree dishonest disallowed
nontoxic non-toxic nonexistent misunderstood antisocial"""
NAMES = "Paris London Theodore Theresa Ivan Anna Sophie Helen Italy Tokyo Aaron O'Brien McDonald Émile NASA"
ENGLISH = "We think that it"
"""The start of a sentence in which an ordinary word may be relaxed."""


class Rule:
    """The laxest adaptive rule with its zones, before a target that is torn between two tokens."""

    def __init__(self, tokenizer):
        self.tokenizer = tokenizer
        self._texts = token_texts(tokenizer, len(tokenizer))
        self._rule = Adaptive(MAX_TOLERANCE_NATS, key_tokens=key_tokens(tokenizer, len(tokenizer)))

    def encode(self, text):
        return self.tokenizer.encode(text, add_special_tokens=False)

    def accepts(self, before, choice, draft):
        top = Candidate(choice, math.log(0.5), 0.0), Candidate(draft, math.log(0.5), -0.01)
        torn = Verdict(1, choice, 0.01, top, math.log(2))
        forgiven = self._rule.forgive(torn, [TreeToken(2, 1, draft, 0, confidence=0.5)], 0.0)
        return forgiven is not None and Zones(self._texts, before).allows(draft, choice)

    def relaxed_pieces(self, before, words):
        """Return the beginnings of `words` whose last token can replace an ordinary one, or be replaced by it."""
        start, found = self.encode(before), []
        ordinary = [self.encode(ENGLISH + each)[-1] for each in (" the", ",")]
        for word in words:
            tokens = self.encode(before + word)
            for place in range(common_prefix(start, tokens), len(tokens)):
                pairs = [pair for other in ordinary for pair in ((tokens[place], other), (other, tokens[place]))]
                if any(self.accepts(tokens[:place], *pair) for pair in pairs):
                    found.append(self.tokenizer.decode(tokens[: place + 1]))
        return found


@pytest.fixture(scope="module")
def rule():
    return Rule(AutoTokenizer.from_pretrained(toy_model.TARGET))


def spaced(words):
    return [f" {word}" for word in words.split()]


def test_an_ordinary_word_may_be_relaxed(rule):
    assert rule.relaxed_pieces(ENGLISH, [" gets"])


@pytest.mark.parametrize("apostrophe", ["'", "’"])
def test_every_piece_of_a_contraction_is_exact(rule, apostrophe):
    assert rule.relaxed_pieces(ENGLISH, spaced(CONTRACTIONS.replace("'", apostrophe))) == []


def test_every_piece_of_a_negation_is_exact(rule):
    assert rule.relaxed_pieces(ENGLISH, spaced(NEGATIONS)) == []


def test_every_piece_of_a_word_with_a_negative_prefix_is_exact(rule):
    assert rule.relaxed_pieces(ENGLISH, spaced(PREFIXED)) == []


@pytest.mark.parametrize("before", [f"{ENGLISH} ", f"{ENGLISH} works. ", f"{ENGLISH} works.\n"])
def test_every_piece_of_a_name_is_exact_wherever_it_stands(rule, before):
    words = [before[-1] + word for word in (*NAMES.split(), "Isn't", "Never", "Unable")]
    assert rule.relaxed_pieces(before[:-1], words) == []


@pytest.mark.parametrize(
    "sentence",
    [
        "Das Medikament ist nicht sicher, also kauft er zwei andere",
        "Le médicament n’est jamais sans danger",
        "El medicamento no es seguro sin receta",
        "Это лекарство не опасно",
        "这种药不安全",
    ],
)
def test_every_piece_of_another_language_is_exact_after_english(rule, sentence):
    assert rule.relaxed_pieces(f"{ENGLISH} works.", [f" {sentence}"]) == []
