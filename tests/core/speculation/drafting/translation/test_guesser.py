"""Drafts in the target's tokens, from a scripted model with another tokenizer."""

from random import Random

import numpy as np
import pytest

from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.drafting.guessers import MultiStep
from dsd_core.speculation.drafting.shortlist import Shortlist
from dsd_core.speculation.drafting.translation.guesser import TranslatingGuesser, Translation
from dsd_core.speculation.drafting.translation.text import CHECKPOINT_TOKENS
from dsd_core.speculation.drafting.translation.translator import Translator
from dsd_core.speculation.drafting.translation.vocabulary import ByteVocabulary
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from tests.core.speculation.drafting.translation.vocabularies import byte_level, random_vocabulary, sentencepiece, translator
from tests.core.speculation.sampling.reference import scores

GREEDY = ChoiceRule(SamplingParams(seed=0))


class Scripted:
    """A model whose logits are `logits_after(tokens)`, a dictionary."""

    def __init__(self, logits_after):
        self.logits_after = logits_after
        self.passes = 0

    def predict(self, contexts):
        self.passes += 1
        return [self._best(self.logits_after((*contexts.trunk, *tail))) for tail in contexts.tails]

    def _best(self, logits):
        tokens = sorted(logits, key=logits.get, reverse=True)
        return Shortlist(np.array(tokens), np.array([logits[token] for token in tokens], np.float32))

    def close(self):
        pass


def reciting(pair, *texts):
    """Return a model that is sure of these tokens, and says "?" after any others."""
    known = tuple(pair.draft.find(text.encode()) for text in texts)
    return Scripted(lambda read: {known[len(read)] if read == known[:-1][: len(read)] else pair.draft.find(b"?"): 0.0})


def drafted(pair, model, steps):
    """Return the texts of the drafts after "a"."""
    drafter = MultiStep(TranslatingGuesser(model, Translation(pair), GREEDY))
    [[branch]] = drafter.propose(Contexts.after(pair.target.find(b"a")), steps=steps, candidates=1)
    return [pair.target.text(draft.token) for draft in branch]


def test_the_model_looks_ahead_only_where_the_target_has_a_longer_token():
    pair = translator(byte_level(), byte_level("12", "123", ".\n"))
    model = reciting(pair, *"a1234.\nb.c")
    assert drafted(pair, model, 6) == [b"123", b"4", b".\n", b"b", b".", b"c"]
    assert model.passes == 6 + 2 + 1 + 1


def test_a_longer_token_of_the_drafter_is_drafted_piece_by_piece():
    pair = translator(sentencepiece("中", "文", "中文"), byte_level(b"\xe4\xb8", "文"))
    assert drafted(pair, reciting(pair, "a", "中文", "b"), 4) == [b"\xe4\xb8", b"\xad", "文".encode(), b"b"]


def test_the_rest_of_a_longer_token_survives_the_commit_of_its_beginning():
    pair = translator(byte_level("bc"), byte_level())
    guesser = TranslatingGuesser(reciting(pair, "a", "bc"), Translation(pair), GREEDY)
    assert [guesser.guess(Contexts.after(*text), 1)[0][0].token for text in (b"a", b"ab")] == list(b"bc")


@pytest.mark.parametrize(
    "sampling",
    [{}, {"top_k": 3}, {"repetition_penalty": 1.5}, {"frequency_penalty": 0.4}, {"logit_bias": ((98, 2.0), (250, 1.0))}],
)
def test_drafts_have_the_noise_and_the_penalties_of_the_targets_ids_and_positions(sampling):
    pair, random = translator(sentencepiece(), byte_level("xyz")), Random(0)
    logits = np.full(257, -np.inf, np.float32)
    logits[97:105] = np.linspace(2, 4, 8)
    model = Scripted(lambda _: {pair.draft.find(bytes([byte])): logits[byte] for byte in range(97, 105)})
    rule, trunk = ChoiceRule(SamplingParams(temperature=0.8, seed=5, **sampling), choice_index=1, answer_at=2), (256, 256)
    guesser = TranslatingGuesser(model, Translation(pair), rule)
    for _ in range(20):
        trunk, tails = (*trunk, random.randrange(97, 101)), ((), (256, 103))
        for tail, candidates in zip(tails, guesser.guess(Contexts(trunk, tails), 3), strict=True):
            place = {"position": len(trunk + tail), "choice_index": 1, "answer_at": 2}
            expected = scores(logits, np.array(trunk + tail), rule.params, **place)
            assert [each.token for each in candidates] == expected.tokens[expected.best(len(candidates))].tolist()
            assert candidates


def test_a_turn_translates_only_its_new_tokens_and_only_for_the_same_caller(monkeypatch):
    pair, counted = translator(sentencepiece(), byte_level()), []
    translation, extended, text = Translation(pair), pair.extended, Random(0).choices(range(256), k=5000)
    monkeypatch.setattr(pair, "extended", lambda *arguments: (counted.append(1), extended(*arguments))[1])

    def cost(caller, tokens):
        counted.clear()
        guesser = TranslatingGuesser(Scripted(lambda _: {98: 0.0}), translation, GREEDY, caller)
        assert all(guesser.guess(Contexts.after(*tokens), 1))
        guesser.close()
        return len(counted)

    assert [cost("a", text[:4000]), cost("a", text[:4100]), cost("b", text), cost(None, text)] == [4000, 100, 5000, 5000]
    assert cost("a", [*text[:4050], *text[:30]]) <= 30 + CHECKPOINT_TOKENS


@pytest.mark.parametrize("seed", range(20))
def test_no_id_leaves_either_vocabulary_whatever_the_model_and_the_target_say(seed):
    random = Random(seed)
    sizes = random.randint(200, 330), random.randint(200, 330)
    pair = Translator(*(ByteVocabulary.of(random_vocabulary(random), size) for size in sizes))

    def logits_after(read):
        assert all(0 <= token < sizes[0] for token in read)
        return {sizes[0] - 1 - int(random.expovariate(0.02)) % sizes[0]: random.gauss(0, 3) for _ in range(8)}

    params = SamplingParams(temperature=random.choice([0, 0.7, 5]), top_p=0.9, repetition_penalty=1.1, seed=seed)
    drafter, trunk = MultiStep(TranslatingGuesser(Scripted(logits_after), Translation(pair), ChoiceRule(params))), (1,)
    for _ in range(10):
        proposals = drafter.propose(Contexts(trunk, ((), (random.randrange(400),))), steps=3, candidates=4)
        drafts = [each for proposal in proposals for branch in proposal for each in branch]
        drafts += [sibling for each in drafts for sibling in each.siblings or ()]
        assert all(0 <= each.token < sizes[1] and 0 < each.confidence <= 1 for each in drafts)
        right = [each.token for proposal in proposals[0][:1] for each in proposal]
        trunk = (*trunk[: random.choice([1, 99])], *right[: random.randrange(4)], random.randrange(400))
