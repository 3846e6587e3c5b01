"""Forced text is spelled exactly, whatever a tokenizer would add to it or change in it."""

import json

import numpy as np
import pytest
from tokenizers import normalizers

from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import schema_grammar
from dsd_engine.grammar.vocabulary import read_vocabulary
from tests.conftest import build_tokenizer
from tests.engine.grammar.masks import allowed_ids
from tests.tokenizer_families import build_sentencepiece, family_model  # noqa: F401

TEXTS = ["the quick fox", "  two  spaces ", "a▁b", "cafe\u0301 日本語 🙂", "</s><|end|><tool_call>", "<0x41>\n"]


def assert_spells_constants(tokenizer):
    vocabulary, end = read_vocabulary(tokenizer, 384), tokenizer.eos_token_id
    for text in TEXTS:
        matcher, path = Matcher(vocabulary, Grammar(schema_grammar({"const": {"name": text}}), (end,))), []
        while end not in (allowed := allowed_ids(matcher, np.array(path, np.int64))):
            path.append(int(allowed[-1]))
        assert json.loads(tokenizer.decode(path, skip_special_tokens=True)) == {"name": text}
        assert matcher.valid_length(np.array([*path, end])) == len(path) + 1
        assert matcher.valid_length(np.array([*path[:-1], end])) == len(path) - 1


@pytest.mark.faults("grammars")
def test_constants_are_spelled_exactly_for_each_family_and_backend(family_model):  # noqa: F811
    assert_spells_constants(family_model.source.tokenizer())


def test_constants_are_spelled_exactly_with_a_metaspace_tokenizer():
    assert_spells_constants(build_sentencepiece(legacy=False))


def test_constants_are_spelled_exactly_with_unicode_normalisation_and_added_tokens():
    tokenizer = build_tokenizer()
    tokenizer.backend_tokenizer.normalizer = normalizers.NFC()
    tokenizer.add_tokens(["<tool_call>"])
    assert_spells_constants(tokenizer)
