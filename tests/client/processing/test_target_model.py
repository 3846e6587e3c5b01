"""End tokens, BOS handling and sampling defaults from a model's configuration files."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tokenizers import processors

from dsd_client.processing.target_model import TargetModel, _end_tokens
from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.sampling import MAX_LOGIT_BIAS, SamplingParams
from dsd_core.wire.codec import MAX_BIASES
from tests.conftest import END, TinyModel, build_tokenizer

OtherFiles = Callable[..., Path]


@pytest.mark.parametrize("generation", [{}, {"eos_token_id": None}, {"eos_token_id": 9}, {"eos_token_id": [9, 10]}], ids=str)
@pytest.mark.parametrize("config", [None, 7, [0, 7]])
def test_the_tokenizers_end_token_counts_beside_those_of_the_first_file_that_names_any(
    other_files: OtherFiles, generation: dict[str, Any], config: int | list[int] | None
) -> None:
    model = other_files(generation_config=json.dumps(generation))
    settings = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(settings | {"eos_token_id": config}))
    own = 0 if config is None else config
    named = generation.get("eos_token_id") or own
    assert TargetModel.load(str(model)).end_tokens == {0, *(named if isinstance(named, list) else [named])}


@pytest.mark.parametrize(("template", "ends_turn"), [("{{ messages }}<|im_end|>", True), ("{{ messages }}", False)])
def test_a_token_that_only_the_template_ends_turns_with_ends_an_answer(
    other_files: OtherFiles, template: str, ends_turn: bool
) -> None:
    directory, tokenizer = other_files(), build_tokenizer()
    tokenizer.add_tokens(["<|im_end|>"], special_tokens=True)
    tokenizer.chat_template = template
    tokenizer.save_pretrained(directory)
    assert (len(tokenizer) - 1 in TargetModel.load(str(directory)).end_tokens) == ends_turn


@pytest.mark.parametrize(
    ("template", "end_tokens"),
    [("<|assistant|>{{ text }}<|end|>", {0, 7}), ("<|start|>assistant<|channel|>analysis<|message|>{{ text }}<|end|>", {0})],
    ids=["Phi", "gpt-oss"],
)
def test_the_token_that_ends_a_turn_of_phi_ends_only_the_reasoning_of_gpt_oss(template: str, end_tokens: set[int]) -> None:
    tokenizer = SimpleNamespace(added_tokens_encoder={"<|end|>": 7}, chat_template=template, eos_token_id=0)
    assert _end_tokens({}, tokenizer) == end_tokens


def test_unsupported_generation_settings_are_named_in_a_warning(
    other_files: OtherFiles, caplog: pytest.LogCaptureFixture
) -> None:
    neutral = {"typical_p": 1.0, "num_beams": 1, "suppress_tokens": None, "bad_words_ids": []}
    TargetModel.load(str(other_files(generation_config=json.dumps(neutral))))
    assert not caplog.messages
    TargetModel.load(str(other_files(generation_config=json.dumps(neutral | {"typical_p": 0.9, "bad_words_ids": [[5]]}))))
    [message] = caplog.messages
    assert "asks for typical_p, bad_words_ids, which DSD does not support" in message


def test_bos_is_not_added_to_a_prompt_that_already_starts_with_it(target: TinyModel, other_files: OtherFiles) -> None:
    directory = other_files()
    tokenizer = build_tokenizer()
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(single=f"{END} $A", special_tokens=[(END, 0)])
    tokenizer.save_pretrained(directory)
    model, words = TargetModel.load(str(directory)), TargetModel.load(str(target)).tokens("aaa")
    assert model.tokens("aaa") == model.tokens(f"{END}aaa") == [0, *words]
    assert model.tokens(f"{END}{END}aaa") == [0, 0, *words]
    assert TargetModel.load(str(target)).tokens(f"{END}{END}aaa") == [0, 0, *words]


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("suffix", ["", ":F32"], ids=["safetensors", "converted"])
@pytest.mark.parametrize(
    ("generation", "expected"),
    [
        ({"top_p": "odd", "eos_token_id": "odd"}, SamplingParams(0.6, 0.95, 20)),
        ({"do_sample": False}, SamplingParams()),
        ({"do_sample": True, "temperature": 0.5, "top_k": -1, "min_p": 0.25}, SamplingParams(0.5, min_p=0.25)),
    ],
    ids=["unusable", "greedy", "stored"],
)
def test_qwen3_has_the_same_defaults_on_both_backends(
    other_files: OtherFiles, suffix: str, generation: dict[str, Any], expected: SamplingParams
) -> None:
    if suffix:
        pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    directory = other_files(generation_config=json.dumps(generation | {"suppress_tokens": [9, 5, 10**6]}))
    (directory / "chat_template.jinja").write_text("{{ messages }}<think>")
    model = TargetModel.load(f"{directory}{suffix}")
    assert (model.sampling, model.suppressed, model.end_tokens) == (expected, (5, 9), {0})


def test_suppressed_tokens_are_added_to_any_sampling_parameters(target: TinyModel) -> None:
    model = replace(TargetModel.load(str(target)), sampling=SamplingParams(0.6), suppressed=(5,))
    banned = 5, -MAX_LOGIT_BIAS
    assert model.sampling_for(None) == SamplingParams(0.6, logit_bias=(banned,))
    asked = SamplingParams(logit_bias=((5, 100.0), (6, 1.0)))
    assert model.sampling_for(asked) == SamplingParams(logit_bias=((6, 1.0), banned))
    with pytest.raises(UsageError, match="logit-bias names 1024 tokens, and the model's suppressed tokens leave 1023"):
        model.sampling_for(SamplingParams(logit_bias=tuple((token, 1.0) for token in range(6, 6 + MAX_BIASES))))
