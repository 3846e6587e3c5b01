"""All of `tests/client/swarm/session/test_exact_words.py` on the real vocabularies in llama.cpp's source."""

from contextlib import closing

import pytest

from dsd_engine.llama_cpp.tokenizer.vocabulary import load_vocabulary
from tests.client.swarm.session.test_exact_words import *  # noqa: F403
from tests.client.swarm.session.test_exact_words import Rule
from tests.faults.gguf.source_build import vocabulary_file

VOCABULARIES = ("llama-spm", "llama-bpe", "qwen2", "gemma-4", "gpt-2", "deepseek-llm", "phi-3", "starcoder")


@pytest.fixture(scope="module", params=VOCABULARIES)
def rule(request):
    with closing(load_vocabulary(vocabulary_file(request.param))) as tokenizer:
        yield Rule(tokenizer)
