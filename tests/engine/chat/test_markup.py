"""Under a grammar, tags that no template or format uses are text, with both kinds of tokenizer."""

import json

import gguf
import numpy as np
import pytest

from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.chat.markup import text_tags
from dsd_engine.grammar.grammars import Grammars
from dsd_engine.grammar.schema import schema_grammar
from dsd_engine.llama_cpp.tokenizer.vocabulary import load_vocabulary
from tests.conftest import END, build_tokenizer
from tests.engine.grammar.masks import allowed_ids
from tests.engine.llama_cpp.test_vocabulary import write

TEXT, MARKUP = ["<html>", "</html>"], ["<start_of_turn>", "<tool_call>", "<think>", "<|fim_prefix|>"]


@pytest.fixture(scope="module", params=["transformers", "gguf"])
def tagged(request, tmp_path_factory):
    tokenizer = build_tokenizer()
    tokenizer.add_tokens(TEXT + MARKUP)
    tokenizer.chat_template = "{% for m in messages %}<start_of_turn>{{ m.content }}{% endfor %}"
    if request.param == "transformers":
        return tokenizer
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    tokens = tokenizer.convert_ids_to_tokens(range(len(tokenizer)))
    kinds = {END: gguf.TokenType.CONTROL} | dict.fromkeys(TEXT + MARKUP, gguf.TokenType.USER_DEFINED)
    merges = [" ".join(merge) for merge in json.loads(tokenizer.backend_tokenizer.to_str())["model"]["merges"]]
    keys = {"tokenizer_pre": "gpt-2", "token_merges": merges, "chat_template": tokenizer.chat_template, "eos_token_id": 0}
    types = [kinds.get(token, gguf.TokenType.NORMAL) for token in tokens]
    return load_vocabulary(write(tmp_path_factory.mktemp("tags") / "tags.gguf", tokens, types, **keys))


async def test_html_tags_are_allowed_in_a_string_and_markup_is_not(tagged):
    ids, grammars = tagged.get_vocab(), Grammars(lambda: tagged, len(tagged))
    assert text_tags(tagged) == {ids[tag] for tag in TEXT}
    matcher = await grammars.matcher(Grammar(schema_grammar({"type": "string"}), (0,)))
    allowed = allowed_ids(matcher, np.array([ids['"']]))
    assert [tag for tag in (*TEXT, *MARKUP, END) if ids[tag] in allowed] == TEXT


async def test_a_constant_with_html_tags_is_spelled_exactly(tagged):
    grammar = Grammar(schema_grammar({"const": "<html><think></html>"}), (0,))
    matcher, path = await Grammars(lambda: tagged, len(tagged)).matcher(grammar), []
    while 0 not in (allowed := allowed_ids(matcher, np.array(path, np.int64))):
        path.append(int(allowed[-1]))
    assert json.loads(tagged.decode(path)) == "<html><think></html>"
