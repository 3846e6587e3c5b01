"""The tokenizer comes from where the model comes from, and never with code."""

from contextlib import closing
from copy import deepcopy
from pathlib import Path

import pytest
from tokenizers import Regex, Tokenizer, models, pre_tokenizers
from transformers import AutoTokenizer, PreTrainedTokenizerFast

from dsd_core.errors import ModelNotFound, UnsupportedModel
from dsd_engine.chat.template import apply_template
from dsd_engine.pytorch.model import resolve
from dsd_engine.pytorch.tokenizer import load_tokenizer
from tests.conftest import build_tokenizer
from tests.engine.chat.test_sandbox import APPENDS, LONG_PROMPT, MESSAGES, QUEUE, TOOLS
from tests.engine.pytorch.conftest import MakeTiny, Tiny
from tests.engine.pytorch.test_model import change_config


@pytest.fixture
def directory(llama: Tiny, tmp_path: Path) -> Path:
    """A model's files without a tokenizer."""
    for file in ("config.json", "model.safetensors"):
        (tmp_path / file).symlink_to(llama.directory / file)
    return tmp_path


def test_a_tokenizer_loads_from_a_directory_with_space_cleanup_disabled(directory: Path) -> None:
    words = Tokenizer(models.WordLevel({"so": 0, "it": 1, "goes": 2, "?": 3}, unk_token="?"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    theirs = PreTrainedTokenizerFast(tokenizer_object=words, unk_token="?", clean_up_tokenization_spaces=True)
    theirs.save_pretrained(directory)
    tokenizer = load_tokenizer(resolve(str(directory)))
    assert tokenizer("so it goes").input_ids == [0, 1, 2]
    assert (theirs.decode([1, 3]), tokenizer.decode([1, 3])) == ("it?", "it ?"), "no token changes another's text"


@pytest.mark.faults("core")
def test_a_template_that_transformers_refuses_may_change_its_lists_within_the_limits(directory: Path) -> None:
    build_tokenizer().save_pretrained(directory)
    with closing(resolve(str(directory)).tokenizer()) as tokenizer:
        tokenizer.chat_template = QUEUE
        assert apply_template(tokenizer, MESSAGES) == f"x['y']{tokenizer.eos_token}"

        messages, tools = deepcopy(MESSAGES), deepcopy(TOOLS)
        tokenizer.chat_template = {"default": "", "tool_use": "{{ messages[0].tool_calls.pop().id }}{{ tools.pop().name }}"}
        assert apply_template(tokenizer, messages, tools) == "yf"
        assert (messages, tools) == (MESSAGES, TOOLS)

        tokenizer.chat_template = APPENDS + LONG_PROMPT
        with pytest.raises(UnsupportedModel, match="the model's chat template makes a prompt of"):
            apply_template(tokenizer, MESSAGES)


def test_a_model_without_a_tokenizer_is_refused(directory: Path) -> None:
    with pytest.raises(ModelNotFound, match="has no usable tokenizer") as caught:
        load_tokenizer(resolve(str(directory)))
    assert "\n" not in str(caught.value)


def test_a_damaged_tokenizer_is_refused(directory: Path) -> None:
    (directory / "tokenizer.json").write_text("{")
    with pytest.raises(ModelNotFound, match="has no usable tokenizer"):
        load_tokenizer(resolve(str(directory)))


def test_mistrals_faulty_pre_tokenizer_regex_is_corrected(make_tiny: MakeTiny) -> None:
    """The fix applies to vocabularies of over 100,000 tokens that were saved by transformers before version 5."""
    directory = make_tiny("mistral").directory
    change_config(directory, transformers_version="4.50.0")
    tokens = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "Se", *(f"<{number}>" for number in range(100_000))]
    tokenizer = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, [("S", "e")]))
    wrong = pre_tokenizers.Split(Regex(r"[A-Z]|[a-z]+|[^A-Za-z]+"), behavior="isolated")
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([wrong, pre_tokenizers.ByteLevel(False, use_regex=False)])
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(directory)
    assert AutoTokenizer.from_pretrained(directory).tokenize("Sea") == ["S", "e", "a"]
    assert load_tokenizer(resolve(str(directory))).tokenize("Sea") == ["Se", "a"]
