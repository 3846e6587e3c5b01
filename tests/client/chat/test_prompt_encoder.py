"""A chat is tokenized in cached segments. The reference is the tokenization of its whole text."""

import random
from contextlib import closing

import gguf
import pytest
from tokenizers import AddedToken, normalizers
from transformers import PreTrainedTokenizerFast

from dsd_client.chat import prompt_encoder
from dsd_client.chat.history import ChatHistory
from dsd_client.chat.prompt_encoder import PromptEncoder
from dsd_client.chat.truncation import truncate
from dsd_client.processing import token_cache
from dsd_client.processing.control_tokens import ControlTokens
from dsd_client.processing.target_model import TargetModel
from dsd_client.processing.token_cache import TokenCache
from dsd_core.errors import PromptTooLong
from dsd_engine.llama_cpp.tokenizer.vocabulary import load_vocabulary
from dsd_engine.llama_cpp.tokenizer.vocabulary_process import VocabularyProcess
from tests.client.chat.test_control_tokens import (
    PLAIN_TEMPLATE,
    SPECIAL,
    a_space_before_each_part,
    a_space_before_the_text,
    bytes_in_words,
    said,
    target_of,
)
from tests.tokenizer_families import family_model  # noqa: F401

PARTS = ("the quick fox", "end", " ", "  ", "\n", "\n\n", "\t", "é", "e\u0301", "\u0338", "日本", "🙂", "123", "<", "|>", "!")
FLAGS = ("", "lstrip", "rstrip", "lstrip rstrip", "single_word", "normalized")


def tokenizer_of(backend, flags="", template=PLAIN_TEMPLATE):
    options = {"normalized": False} | dict.fromkeys(flags.split(), True)
    backend.add_special_tokens([AddedToken(text, special=True, **options) for text in SPECIAL])
    return PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=template)


def composing():
    backend = bytes_in_words()
    backend.normalizer = normalizers.NFC()
    return backend


def with_control_tokens_inside_others():
    backend = bytes_in_words()
    backend.add_tokens([AddedToken(text, normalized=False) for text in ("\n<s>\n", " <|eom|>", "|>!", "!<")])
    return backend


def check_edited_chats(target, monkeypatch, steps=60):
    """Append, edit and drop turns, which are a template's control tokens between white space and a user's text."""
    draw, control, cache, turns = random.Random(0), ControlTokens.of(target.tokenizer), TokenCache(), []
    tags = sorted(control.numbers)
    for _ in range(steps):
        monkeypatch.setattr(prompt_encoder, "MIN_SEGMENT_CHARACTERS", draw.choice([1, 1, 40]))
        content = control.quote("".join(draw.choices([*PARTS, *draw.choices(tags, k=2)], k=draw.randrange(6))))
        before, after = draw.choices(["", " ", "\n"], k=2)
        start = draw.randint(0, len(turns))
        turns[start : start + draw.choice([0, 0, 0, 1, 9])] = [content + before + draw.choice(tags) + after]
        text, continues = "".join(turns), draw.random() < 0.3
        whole = control.encode(text, target, add_special_tokens=False, continues=continues)
        assert PromptEncoder(target, cache, len(whole)).encode(text, continues=continues) == whole, ascii(text)


@pytest.mark.sampled("core")
@pytest.mark.parametrize(
    "backend", [bytes_in_words, a_space_before_each_part, a_space_before_the_text, composing, with_control_tokens_inside_others]
)
def test_segments_have_the_tokens_of_the_whole_text_however_control_tokens_match(backend, monkeypatch):
    for flags in FLAGS:
        check_edited_chats(target_of(tokenizer_of(backend(), flags)), monkeypatch)


@pytest.mark.sampled("core")
def test_segments_have_the_tokens_of_the_whole_text_in_each_family(family_model, monkeypatch):  # noqa: F811
    with closing(TargetModel.of(family_model.source)) as target:
        check_edited_chats(target, monkeypatch)


def test_segments_have_the_tokens_of_the_whole_text_where_llama_cpp_strips_white_space(tmp_path, monkeypatch):
    writer, special = gguf.GGUFWriter(tmp_path / "phi.gguf", "llama"), ["<unk>", "<s>", "</s>", "<|endoftext|>", "<|end|>"]
    writer.add_name("phi-3")  # llama.cpp strips by this name.
    writer.add_tokenizer_model("llama")
    writer.add_token_list([*special, *(f"<0x{byte:02X}>" for byte in range(256))])
    writer.add_token_types([gguf.TokenType.CONTROL] * len(special) + [gguf.TokenType.BYTE] * 256)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()
    with closing(target_of(load_vocabulary(tmp_path / "phi.gguf"))) as target:
        assert target.encode("<|end|>\n a") == target.encode("<|end|>a")
        check_edited_chats(target, monkeypatch)


@pytest.mark.sampled("core")
def test_a_text_full_of_spelled_control_tokens_takes_few_calls_to_the_tokenizers_process(family_model, monkeypatch):  # noqa: F811
    calls, tokenize = [], VocabularyProcess.tokenize
    monkeypatch.setattr(VocabularyProcess, "tokenize", lambda *a, **how: calls.append(a) or tokenize(*a, **how))
    with closing(TargetModel.of(family_model.source)) as target:
        control = ControlTokens.of(target.tokenizer)
        tag = min(control.numbers)
        text = "".join(f"{tag}{PARTS[number % 6]}{number}" for number in range(200))
        calls.clear()
        tokens = control.encode(control.quote(text), target, add_special_tokens=False)
        assert len(calls) <= 10
        assert control.numbers[tag] not in tokens
        assert target.tokenizer.decode(tokens) == text


@pytest.fixture
def tokenized(monkeypatch):
    """The texts that reach the tokenizer."""
    texts, encode = [], TargetModel.encode
    monkeypatch.setattr(TargetModel, "encode", lambda self, text, **how: texts.append(text) or encode(self, text, **how))
    return texts


def turn(number):
    return said(("user", "assistant")[number % 2], f"#{number}: <|im_end|>" + "the quick fox " * 30)


def turns_in(texts):
    return {number for number in range(200) if any(f"#{number}:" in text for text in texts)}


@pytest.mark.parametrize("backend", [bytes_in_words, a_space_before_each_part, a_space_before_the_text])
def test_only_new_and_edited_messages_are_tokenized(backend, tokenized):
    history = ChatHistory(target_of(tokenizer_of(backend(), "lstrip rstrip")), messages=[*map(turn, range(41))])
    context = len(history.whole_prompt()) + 1000
    history.messages[20] = turn(100)
    history.messages += [turn(41), turn(42)]
    del history.messages[4:8], tokenized[:]
    history.whole_prompt(context)
    assert turns_in(tokenized) == {100, 41, 42}


def test_a_terminal_chat_whose_template_rewrites_the_last_turn_does_not_tokenize_the_earlier_ones(tokenized):
    history = ChatHistory(target_of(tokenizer_of(bytes_in_words(), template=PLAIN_TEMPLATE + "Hmm.")))
    for number in range(5):
        tokenized.clear()
        history.prompt(turn(number)["content"])
        history.add_completion("Yes.", history.target.encode("Yes."))
        assert turns_in(tokenized) == {number}


def test_a_truncated_chat_tokenizes_its_new_messages_and_at_most_two_new_beginnings(tokenized):
    history = ChatHistory(target_of(tokenizer_of(bytes_in_words())), messages=[*map(turn, range(101))])
    truncate(history, 3000).whole_prompt(3000)
    history.messages += [turn(101), turn(102)]
    tokenized.clear()
    assert len(truncate(history, 3000).whole_prompt(3000)) <= 3000
    assert len(turns_in(tokenized) - {101, 102}) <= 2


@pytest.mark.parametrize("messages", [[*map(turn, range(1, 200, 2))], [said("user", "fox " * 50_000)]], ids=["many", "one"])
def test_an_oversized_chat_is_refused_early_and_then_without_tokenizing(messages, tokenized):
    history = ChatHistory(target_of(tokenizer_of(bytes_in_words())), messages=messages)
    for max_characters in (10_000, 0):
        tokenized.clear()
        with pytest.raises(PromptTooLong, match="has at least"):
            history.whole_prompt(1000)
        assert sum(map(len, tokenized)) <= max_characters


def test_the_cache_evicts_the_least_recently_used_texts_of_all_callers(monkeypatch):
    monkeypatch.setattr(token_cache, "MAX_CACHE_BYTES", 20_000)
    cache, encoded = TokenCache(), []
    for caller in "abacadaeab":
        cache.of(caller).tokens("x" * 1000, lambda text, caller=caller: encoded.append(caller) or [1] * len(text))
        assert 5000 < cache.nbytes <= 20_000
    assert "".join(encoded) == "abcdeb"
