"""A GGUF file's tokens get the names and decoded text that transformers gives them."""

from dsd_engine.llama_cpp.tokenizer.token_table import BYTE, CONTROL, UNUSED, USER_DEFINED, TokenTable

NORMAL = 4

TOKENS = [
    ("<bos>", CONTROL, b"<bos>"),
    ("  ", USER_DEFINED, b"  "),  # of Gemma's vocabulary
    ("▁the", NORMAL, b" the"),
    ("<0xC3>", BYTE, b"\xc3"),
    ("<0xA9>", BYTE, b"\xa9"),
    ("<unused1>", UNUSED, b""),
    ("<|start|>", USER_DEFINED, b"<|start|>"),
    ("<think>", USER_DEFINED, b"<think>"),
    ("[PAD8]", UNUSED, b""),
]


def table(*, drops_first_space: bool = False) -> TokenTable:
    texts, attributes, pieces = zip(*TOKENS, strict=True)
    return TokenTable.of(attributes, [text.encode() for text in texts], pieces, drops_first_space=drops_first_space)


def test_token_names_match_the_models_original_tokenizer() -> None:
    names = ["<bos>", "▁▁", "▁the", "<0xC3>", "<0xA9>", "<unused1>", "<|start|>", "<think>", None]
    assert table().names == names


def test_control_tokens_that_llama_cpp_marks_user_defined_stay_special() -> None:
    assert table().special == {0, 6}
    assert table().always_found == ["<|start|>"]


def test_decoding_handles_special_byte_and_out_of_range_tokens() -> None:
    text = table().text
    assert text([0, 2, 1, 5, 7], skip_special=False) == "<bos> the  <unused1><think>"
    assert text([0, 6, 2], skip_special=True) == " the"
    assert text([3, 4], skip_special=False) == "é"
    assert text([3, 4, 3, 2], skip_special=False) == "\ufffd\ufffd\ufffd the"
    assert text([8, 9, -1], skip_special=False) == ""


def test_the_tokenizers_leading_space_is_dropped_only_once() -> None:
    text = table(drops_first_space=True).text
    assert text([2, 2], skip_special=False) == "the the"
    assert text([1, 2], skip_special=False) == "  the"
