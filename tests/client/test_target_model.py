"""What the small files of a model say of its answers."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tokenizers import processors

from dsd_client.target_model import TargetModel
from tests.conftest import END, TinyModel, build_tokenizer

OtherFiles = Callable[..., Path]


@pytest.mark.parametrize("generation", [{}, {"eos_token_id": None}, {"eos_token_id": 9}, {"eos_token_id": [9, 10]}], ids=str)
@pytest.mark.parametrize("config", [None, 7, [0, 7]])
def test_end_tokens_are_those_of_the_first_file_that_names_any(
    other_files: OtherFiles, generation: dict[str, Any], config: int | list[int] | None
) -> None:
    model = other_files(generation_config=json.dumps(generation))
    settings = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(settings | {"eos_token_id": config}))
    own = 0 if config is None else config
    named = generation.get("eos_token_id") or own
    assert TargetModel.load(str(model)).end_tokens == frozenset(named if isinstance(named, list) else [named])


def test_settings_that_are_not_obeyed_are_named(other_files: OtherFiles, caplog: pytest.LogCaptureFixture) -> None:
    neutral = {"typical_p": 1.0, "num_beams": 1, "suppress_tokens": None, "bad_words_ids": []}
    TargetModel.load(str(other_files(generation_config=json.dumps(neutral))))
    assert not caplog.messages
    TargetModel.load(str(other_files(generation_config=json.dumps(neutral | {"min_p": 0.1, "suppress_tokens": [5]}))))
    [message] = caplog.messages
    assert "asks for min_p, suppress_tokens, which DSD does not support" in message


def test_a_prompt_that_begins_as_the_tokenizer_would_begin_it_does_so_once(target: TinyModel, other_files: OtherFiles) -> None:
    directory = other_files()
    tokenizer = build_tokenizer()
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(single=f"{END} $A", special_tokens=[(END, 0)])
    tokenizer.save_pretrained(directory)
    model, words = TargetModel.load(str(directory)), TargetModel.load(str(target)).tokens("aaa")
    assert model.tokens("aaa") == model.tokens(f"{END}aaa") == [0, *words]
    assert model.tokens(f"{END}{END}aaa") == [0, 0, *words]
    assert TargetModel.load(str(target)).tokens(f"{END}{END}aaa") == [0, 0, *words]
