"""Incremental detokenization: whole characters only, no part of a stop string, and no text lost."""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tokenizers import Tokenizer, decoders, models
from transformers import PreTrainedTokenizerFast

from dsd_client.processing.detokenizer import MAX_WINDOW_TOKENS, Detokenizer
from dsd_client.processing.token_bytes import token_bytes
from tests.conftest import build_tokenizer

BYTE_LEVEL = build_tokenizer()
HALF = "\N{REPLACEMENT CHARACTER}"


def byte_fallback() -> PreTrainedTokenizerFast:
    """Return a SentencePiece tokenizer: words with a space in front, and a token for each byte."""
    words = ["<unk>", "▁the", "▁fox", "x", "▁"]
    vocabulary = {word: index for index, word in enumerate(words)} | {f"<0x{byte:02X}>": 5 + byte for byte in range(256)}
    tokenizer = Tokenizer(models.BPE(vocabulary, [], byte_fallback=True, unk_token="<unk>"))
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    tokenizer.decoder = decoders.Sequence(steps)
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, unk_token="<unk>", clean_up_tokenization_spaces=False)


BYTE_FALLBACK = byte_fallback()


class Words:
    """A token is its text."""

    def __init__(self, *words: str) -> None:
        self.words = words

    def decode(self, token_ids: list[int], *, skip_special_tokens: bool) -> str:
        return "".join(self.words[token] for token in token_ids)


def pushed(text: Detokenizer, tokens: Sequence[int]) -> list[str]:
    """Return the text that each token makes certain, up to the one that completes a stop text, and then the rest."""
    parts: list[str] = []
    for token in tokens:
        parts.append(text.push(token))
        if text.stopped:
            break
    return [*parts, text.flush()]


def fallback_tokens(text: str) -> list[int]:
    return [5 + byte for byte in text.encode()]


# -- whole characters --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("text", ["🙂", "naïve 日本語", "🚀🚀🚀🚀🚀🚀🚀🚀", "a🙂b🙂", "日本語日本語日本語", "👩‍👩‍👧‍👦 family"])
def test_bytes_come_out_as_whole_characters(text: str) -> None:
    for tokenizer, tokens in ((BYTE_FALLBACK, fallback_tokens(text)), (BYTE_LEVEL, _bytes(text))):
        parts = pushed(Detokenizer(tokenizer, tokens[:0]), tokens)
        assert "".join(parts) == text
        assert HALF not in "".join(parts)
        assert all(len(part) <= 1 for part in parts)


def test_a_character_is_emitted_with_its_last_byte() -> None:
    tokens = _bytes("🙂x")
    assert pushed(Detokenizer(BYTE_LEVEL, []), tokens) == ["", "", "", "🙂", "x", ""]


def test_an_incomplete_character_is_flushed_as_a_replacement_character() -> None:
    assert pushed(Detokenizer(BYTE_LEVEL, []), _bytes("a🙂")[:3]) == ["a", "", "", HALF]


@pytest.mark.parametrize("split", [1, 2, 3])
def test_the_output_completes_a_character_that_the_prompt_began(split: int) -> None:
    tokens = _bytes("ab🙂cd")
    text = Detokenizer(BYTE_LEVEL, tokens[: 2 + split])
    assert "".join(pushed(text, tokens[2 + split :])) == "🙂cd"


def test_a_long_run_of_byte_tokens_in_the_prompt_does_not_corrupt_the_output() -> None:
    tokens = fallback_tokens("🙂🙂🙂🙂🙂")
    text = Detokenizer(BYTE_FALLBACK, tokens[:16])
    assert "".join(pushed(text, tokens[16:])) == "🙂"


def test_a_prompt_of_only_invalid_bytes_is_emitted_with_the_output() -> None:
    prompt = [_bytes("🙂")[-1]] * 8
    assert "".join(pushed(Detokenizer(BYTE_LEVEL, prompt), _bytes("x"))) == BYTE_LEVEL.decode(prompt) + "x"


def test_a_leading_space_is_not_lost() -> None:
    assert pushed(Detokenizer(BYTE_FALLBACK, [1]), [2, 2, 3]) == [" fox", " fox", "x", ""]


def test_special_tokens_have_no_text() -> None:
    [a, b] = _bytes("ab")
    assert pushed(Detokenizer(BYTE_LEVEL, [a]), [b, 0, b, *[0] * 9, b]) == ["b", "", "b", *[""] * 9, "b", ""]


any_token = st.integers(0, len(BYTE_LEVEL) - 1)


@pytest.mark.faults("sessions")
@settings(max_examples=300, deadline=None)
@given(st.lists(any_token, max_size=12), st.lists(any_token, max_size=40))
def test_incremental_decoding_equals_decoding_at_once(prompt: list[int], answer: list[int]) -> None:
    """For any bytes, nothing is lost, duplicated or emitted as a partial character."""
    text = Detokenizer(BYTE_LEVEL, prompt)
    parts = pushed(text, answer)
    before = BYTE_LEVEL.decode(prompt, skip_special_tokens=True).rstrip(HALF)
    whole = BYTE_LEVEL.decode(prompt + answer, skip_special_tokens=True)
    assert whole == before + "".join(parts)
    assert not any(part.endswith(HALF) for part in parts[:-1])


@pytest.mark.faults("sessions")
@settings(max_examples=200, deadline=None)
@given(st.text(alphabet="ab é日🙂\n", max_size=30), st.sampled_from(["byte level", "byte fallback"]))
def test_any_text_round_trips(text: str, kind: str) -> None:
    tokenizer, tokens = (BYTE_LEVEL, _bytes(text)) if kind == "byte level" else (BYTE_FALLBACK, fallback_tokens(text))
    context = BYTE_LEVEL("the ")["input_ids"] if kind == "byte level" else [1]
    assert "".join(pushed(Detokenizer(tokenizer, context), tokens)) == text


def _bytes(text: str) -> list[int]:
    """A token for each byte, as a model may choose to say it."""
    from tokenizers.pre_tokenizers import ByteLevel

    spelled = ByteLevel(add_prefix_space=False, use_regex=False).pre_tokenize_str(text)
    return [BYTE_LEVEL.convert_tokens_to_ids(letter) for piece, _ in spelled for letter in piece]


# -- stop texts --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "stop", "shown"),
    [
        (("a", "STOP", "b"), ["STOP"], ["a", ""]),
        (("a", "S", "T", "OP", "b"), ["STOP"], ["a", "", "", ""]),  # over several tokens
        (("STOP", "b"), ["STOP"], [""]),  # at the very start
        (("S", "TOP"), ["STOP"], ["", ""]),
        (("aSTOPb", "c"), ["STOP"], ["a"]),  # within a token
        (("a", "S", "T", "x", "y"), ["STOP"], ["a", "", "", "STx", "y", ""]),  # it was not one
        (("a", "S", "T"), ["STOP"], ["a", "", "", "ST"]),  # held back to the end
        (("a", "SS", "TOP"), ["STOP"], ["a", "S", ""]),  # overlaps itself
        (("a", "aa", "b", "c"), ["aab"], ["", "a", ""]),
        (("a", "b", "c", "d"), ["bcx", "cd"], ["a", "", "", "b"]),  # two that overlap
        (("xyz",), ["z", "y"], ["x"]),  # the first in the text counts
        (("a", "b"), [""], ["a", "b", ""]),  # an empty one is none
        (("a", "\n", "User", ":"), ["\nUser:"], ["a", "", "", ""]),
    ],
)
def test_a_stop_string_is_held_back_and_ends_the_output(words: tuple[str, ...], stop: list[str], shown: list[str]) -> None:
    text = Detokenizer(Words("", *words), [], stop)
    parts = pushed(text, range(1, len(words) + 1))
    assert [*parts[:-1], *([parts[-1]] if not text.stopped else [])] == shown
    assert text.stopped == any(mark and mark in "".join(words) for mark in stop)
    assert parts[-1] == "" or not text.stopped


@pytest.mark.faults("sessions")
@settings(max_examples=300, deadline=None)
@given(st.lists(st.text("ab", min_size=1, max_size=3), max_size=12), st.lists(st.text("ab", max_size=4), max_size=3))
def test_incremental_stop_matching_equals_a_search_of_the_whole_text(words: list[str], stop: list[str]) -> None:
    text = Detokenizer(Words("", *words), [], stop)
    parts = pushed(text, range(1, len(words) + 1))
    consumed = "".join(words[: len(parts) - 1])
    found = [at for mark in stop if mark and (at := consumed.find(mark)) >= 0]
    assert "".join(parts) == consumed[: min(found, default=len(consumed))]
    assert text.stopped == bool(found)
    before = "".join(words[: len(parts) - 2])
    assert not any(mark and mark in before for mark in stop), "it stops with the token that completes a stop text"


def test_a_stop_string_that_starts_in_the_prompt_does_not_match() -> None:
    text = Detokenizer(Words("ST", "OP", "x"), [0], ["STOP"])
    assert pushed(text, [1, 2]) == ["OP", "x", ""]


def test_each_token_costs_about_one_decode_call() -> None:
    calls = []

    class Counted(Words):
        def decode(self, token_ids: list[int], *, skip_special_tokens: bool) -> str:
            calls.append(len(token_ids))
            return super().decode(token_ids, skip_special_tokens=skip_special_tokens)

    assert "".join(pushed(Detokenizer(Counted("a", "b"), [0] * 1000), [1] * 120)) == "b" * 120
    assert len(calls) < 150
    assert max(calls) <= MAX_WINDOW_TOKENS


@pytest.mark.parametrize("tokenizer", [BYTE_LEVEL, BYTE_FALLBACK], ids=["byte_level", "byte_fallback"])
def test_a_cut_completion_ends_with_its_last_whole_character(tokenizer: PreTrainedTokenizerFast) -> None:
    whole = "x天気がとても🐚🐚é"
    tokens = tokenizer.encode(whole, add_special_tokens=False)
    for count in range(len(tokens) + 1):
        text = Detokenizer(tokenizer, [])
        shown = "".join(map(text.push, tokens[:count])) + text.flush(is_cut=True)
        written = b"".join(token_bytes(tokenizer, token) for token in tokens[:count])
        assert (shown, text.flush(is_cut=True)) == (written.decode(errors="ignore"), "")


@pytest.mark.parametrize("tokenizer", [BYTE_LEVEL, BYTE_FALLBACK], ids=["byte_level", "byte_fallback"])
def test_a_cut_completion_keeps_what_no_later_token_could_mend(tokenizer: PreTrainedTokenizerFast) -> None:
    by_bytes = {token_bytes(tokenizer, token): token for token in range(len(tokenizer))}
    start, continuation = by_bytes[b"\xf0"], [by_bytes[b"\x9f"], by_bytes[b"\x90"]]
    for tokens in (continuation, [*continuation, start], tokenizer.encode("x\ufffd", add_special_tokens=False)):
        text = Detokenizer(tokenizer, [])
        shown = "".join(map(text.push, tokens)) + text.flush(is_cut=True)
        assert shown == tokenizer.decode([token for token in tokens if token != start])
        assert shown.endswith("\ufffd")
