"""A last message that ends within its reasoning is continued in one open block, and a budget ends on a whole character."""

from dataclasses import replace

import pytest
from llguidance import LLMatcher
from tokenizers import Tokenizer, decoders, models
from transformers import PreTrainedTokenizerFast

from dsd_client.chat.history import ChatHistory
from dsd_client.chat.reasoning_budget import with_budget
from dsd_client.chat.rendering import Ending
from dsd_client.chat.tools.grammar import completion_grammar
from dsd_client.processing.output.output_format import detect_reasoning_format, tag_ids
from dsd_client.processing.output.output_parser import OutputParser, reasoning_in, text_in
from dsd_client.processing.target_model import TargetModel
from dsd_client.processing.token_bytes import partial_tokens, token_bytes
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.chat.reasoning_formats import INKLING_REASONING, REASONING_TAGS
from dsd_engine.grammar.vocabulary import read_vocabulary
from dsd_engine.model.shape import ModelShape
from tests.conftest import build_tokenizer

THINK = REASONING_TAGS["<think>"]


def model(tags, new_turn=""):
    tokenizer = build_tokenizer()
    tokenizer.add_tokens(["<think>", "</think>"] if tags is THINK else [])
    tokenizer.chat_template = (
        "{% for m in messages %}[{{ m.role }}]{% if m.role == 'assistant' %}"
        f"{tags.opens}{{{{ ' ' ~ m.reasoning_content }}}}{tags.closes}{tags.content}"
        "{% endif %}{{ m.content }}{% endfor %}{% if add_generation_prompt %}[assistant]" + new_turn + "{% endif %}"
    )
    shape = ModelShape("", num_layers=4, hidden_size=32, vocab_size=len(tokenizer), max_positions=512)
    return TargetModel("tiny", shape, tokenizer, frozenset({0}), SamplingParams())


def continued(target, **last):
    messages = [{"role": "user", "content": "Why?"}, {"role": "assistant", **last}]
    history = ChatHistory(target, messages=messages, ending=Ending.CONTINUED)
    return history.whole_prompt(), history.output_format


@pytest.mark.parametrize("new_turn", ["", "<think>\n", "<think>\n\n</think>\n\n", "</think>"])
@pytest.mark.parametrize("last", [{"content": "<think> First,"}, {"content": "", "reasoning_content": "First,"}])
def test_the_prompt_has_one_open_block_whatever_the_template_writes(new_turn, last):
    target = model(THINK, new_turn)
    prompt, _ = continued(target, **last)
    assert target.tokenizer.decode(prompt) == "[user]Why?[assistant]<think> First,"
    assert prompt.count(target.tokenizer.get_vocab()["<think>"]) == 1


@pytest.mark.parametrize("tags", REASONING_TAGS.values(), ids=list(REASONING_TAGS))
def test_the_rest_of_the_thought_is_reasoning_in_every_format(tags):
    target = model(tags)
    prompt, form = continued(target, content=f"{tags.opens}First:")
    author = "<|message_model|>" if tags is INKLING_REASONING else ""
    assert target.tokenizer.decode(prompt) == f"[user]Why?[assistant]{author}{tags.opens}First:"
    parser = OutputParser(form)
    parts = [*parser.push(f"\nthe moon.{tags.closes}{tags.content}At seven."), *parser.flush()]
    assert (reasoning_in(parts), text_in(parts)) == ("\nthe moon.", "At seven.")


@pytest.mark.parametrize("last", [{"content": "<think>a</think>At"}, {"content": "Write <think>"}, {"content": "At"}])
def test_a_message_that_ends_in_its_content_is_continued_as_content(last):
    assert continued(model(THINK), reasoning_content="b", **last)[1].is_plain


@pytest.mark.parametrize("budget", range(1, 12))
def test_a_budget_ends_reasoning_at_the_first_whole_character(budget):
    tokenizer = model(THINK).tokenizer
    form = replace(detect_reasoning_format(tokenizer), is_thinking=True)
    form = with_budget(form, {"reasoning_budget": budget}, tokenizer, {0}, 512)
    matcher = LLMatcher(read_vocabulary(tokenizer, len(tokenizer)), completion_grammar(form, tag_ids(tokenizer)))
    tokens, closes = tokenizer.encode("先é🌊a想一想海水"), tokenizer.get_vocab()["</think>"]
    boundaries = [count for count in range(len(tokens)) if "\ufffd" not in tokenizer.decode(tokens[:count])]
    for count, token in enumerate(tokens):
        allowed = matcher.compute_logit_bias()
        assert bool(allowed[closes]) == (count in boundaries)
        if not allowed[token]:
            break
        assert matcher.consume_token(token)
    assert count == min(boundary for boundary in boundaries if boundary >= budget)


def test_sentencepiece_tokens_have_their_space_and_their_single_bytes():
    names = ["▁a", "é", "<0xE6>", "<0xB5>", "<0x20>"]
    words = Tokenizer(models.BPE({name: token for token, name in enumerate(names)}, [], byte_fallback=True))
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    words.decoder = decoders.Sequence(steps)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words)
    assert [token_bytes(tokenizer, token) for token in range(6)] == [b" a", "é".encode(), b"\xe6", b"\xb5", b" ", b""]
    assert partial_tokens(tokenizer) == {-2: [2], 1: [3]}
