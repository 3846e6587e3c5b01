"""The published SmolLM2 checkpoint, converted to GGUF, keeps its tokenization and its greedy choices."""

import random
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from tokenizers import Tokenizer
from transformers import AutoModelForCausalLM, PreTrainedModel

from dsd_engine.llama_cpp.source import find
from dsd_engine.llama_cpp.tokenizer.vocabulary import Vocabulary
from dsd_engine.model.interface import TreeRows, compute_alone
from tests.scale import count

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")

REPOSITORY = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEXTS = [
    "Hello, world! It's 12345 o'clock; we're LATE, aren't WE'RE?", "  before, between  and after  ", "a\t\tb\n\n\n c \r\n d",
    "Größe über München – 3,14 €", "Привет, как дела? 2024 год", "你好,世界。一二三 ½ ² ٣٤", "こんにちは 世界", "مرحبا بالعالم",
    "한국어 문장입니다 123", "ไทย ภาษา", "हिन्दी में", "🙂🙃👩‍👩‍👧‍👦 e\u0301 é ﬁ", "def f(x):\n    return x**2  # done\n",
    "\u00a0\u2003\u3000\u2028", "<|im_start|>user\nhi<|im_end|>", "<|im_end", "<|endoftext|><repo_name>x<filename>", "x" * 300,
    "", "\n", " ", "\x00\x01\x7f",
]  # fmt: skip
PARTS = [*" \t\n\r0123456789'sStTdD.,!?-_<>|/é日🙂²Ⅳ½ßİ\u0301\u00a0", "the", " of", "<|im_end|>"]
CHAT = [
    {"role": "user", "content": "Why is the sky blue?"},
    {"role": "assistant", "content": "Because of 2 things."},
    {"role": "user", "content": "Which?"},
]
STORIES = [
    "Why is the sky blue? Answer in two sentences.", "Tell me a long story about a fisherman and the sea.",
    "Write a Python function that reverses the words of a text.", "What is 17 times 24? Think step by step.",
]  # fmt: skip
NEW = count(24, 64)
CHANGED_BY_ROUNDING = 0.05
"""The largest share of Q8_0's choices after the same tokens that differ from F32's."""


@pytest.fixture(scope="module")
def files(smollm2: str) -> Path:
    from huggingface_hub import snapshot_download

    return Path(snapshot_download(REPOSITORY))


@pytest.fixture(scope="module")
def vocabulary(smollm2: str) -> Vocabulary:
    model = find(smollm2)
    assert model is not None
    tokenizer = model.tokenizer()
    assert isinstance(tokenizer, Vocabulary)
    return tokenizer


def test_tokenization_matches_the_original_tokenizer(files: Path, vocabulary: Vocabulary) -> None:
    theirs = Tokenizer.from_file(str(files / "tokenizer.json"))
    draw = random.Random(7)
    texts = TEXTS + ["".join(draw.choices(PARTS, k=draw.randrange(1, 25))) for _ in range(count(300))]
    texts.append(vocabulary.apply_chat_template(CHAT, add_generation_prompt=True))
    for is_plain in (False, True):
        theirs.encode_special_tokens = is_plain
        for text in texts:
            assert vocabulary.encode(text, split_special_tokens=is_plain) == theirs.encode(text).ids, (text, is_plain)


@pytest.fixture(scope="module")
def original(files: Path) -> PreTrainedModel:
    model: PreTrainedModel = AutoModelForCausalLM.from_pretrained(files, dtype=torch.float32).eval()
    return model


Scores = Callable[[list[int]], NDArray[np.float32]]


@pytest.fixture(scope="module")
def scores() -> Iterator[Callable[[str], Scores]]:
    """The scores that a quantisation gives after each token of a text."""
    spans = []

    def load(quantisation: str) -> Scores:
        model = find(f"{REPOSITORY}:{quantisation}")
        assert model is not None
        span = model.runtime("cpu").load(range(model.shape.num_layers))
        spans.append(span)

        def ask(tokens: list[int]) -> NDArray[np.float32]:
            nodes, memory = np.arange(1, len(tokens) + 1), span.reserve(len(tokens) + 1)
            rows = TreeRows(memory, nodes, nodes - 1, nodes - 1, (), np.array(tokens), None, range(len(tokens)))
            found = compute_alone(span, rows).scores
            memory.close()
            assert found is not None
            return found

        return ask

    yield load
    for span in spans:
        span.close()


def test_greedy_choices_match_transformers_within_rounding(
    vocabulary: Vocabulary, original: PreTrainedModel, scores: Callable[[str], Scores]
) -> None:
    """The logits are compared after each token of transformers' own greedy answers."""
    exact, rounded = scores("F32"), scores("Q8_0")
    choices = others = 0
    for story in STORIES[: count(1, 4)]:
        text = vocabulary.apply_chat_template([{"role": "user", "content": story}], add_generation_prompt=True)
        prompt = vocabulary.encode(text)
        with torch.no_grad():
            answer = original.generate(torch.tensor([prompt]), max_new_tokens=NEW, do_sample=False)[0]
            expected = original(answer[None]).logits[0, len(prompt) - 1 :].numpy()
        found = exact(answer.tolist())[len(prompt) - 1 :]
        best = expected.argmax(axis=1)
        behind = expected.max(axis=1) - np.take_along_axis(expected, found.argmax(axis=1)[:, None], axis=1)[:, 0]
        print(f"F32: {np.sum(behind > 0)} of {len(best)} choices are others, {behind.max():.3g} nats behind")
        assert behind.max() < 0.05
        choices += len(best)
        others += int(np.sum(rounded(answer.tolist())[len(prompt) - 1 :].argmax(axis=1) != best))
    print(f"Q8_0: {others} of {choices} choices are others")
    assert others <= CHANGED_BY_ROUNDING * choices
