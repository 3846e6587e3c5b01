"""Evaluation metrics of the embedded models: accuracy, draft acceptance rate, loss and time per token."""

import statistics
import time
from collections import Counter
from dataclasses import dataclass

import torch
from tokenizers import Tokenizer
from torch import Tensor
from torch.nn.functional import cross_entropy
from transformers import Cache, DynamicCache, Qwen3ForCausalLM

from dsd_engine.pytorch.decoder import cache_name
from dsd_engine.weights.toy_model.word_problems import Problem, is_correct
from testbed.training.continuations import continuations

Pair = tuple[list[int], list[int]]
"""The token ids of a prompt and of its completion."""


@dataclass(frozen=True)
class Acceptance:
    """Counts of the target's greedy tokens, and of those that matched the drafter's top choice."""

    num_accepted: int
    num_tokens: int

    @property
    def share(self) -> float:
        return self.num_accepted / self.num_tokens


def answers(model: Qwen3ForCausalLM, tokenizer: Tokenizer, problems: list[Problem], num_new: int = 120) -> list[bool]:
    """Return, for each problem, whether the model's greedy completion is correct."""
    prompts = [tokenizer.encode(problem.prompt).ids for problem in problems]
    texts = [tokenizer.decode(tokens) for tokens in continuations(model, prompts, num_new)]
    return [is_correct(problem, text) for problem, text in zip(problems, texts, strict=True)]


def majority_share(problems: list[Problem]) -> float:
    """Return the accuracy of a baseline that always gives the most frequent answer."""
    return Counter(problem.answer for problem in problems).most_common(1)[0][1] / len(problems)


def greedy_pairs(target: Qwen3ForCausalLM, prompts: list[list[int]], num_new: int = 128) -> list[Pair]:
    """Pair each prompt with the target's greedy completion."""
    return list(zip(prompts, continuations(target, prompts, num_new), strict=True))


@torch.inference_mode()
def acceptance(drafter: Qwen3ForCausalLM, pairs: list[Pair]) -> Acceptance:
    """Count how often the drafter's top choice matches the target's greedy completions, with teacher forcing."""
    num_accepted = 0
    for prompt, continuation in pairs:
        choices = _following_logits(drafter, prompt, continuation).argmax(-1)
        num_accepted += int((choices == torch.tensor(continuation)).sum())
    return Acceptance(num_accepted, sum(len(continuation) for _, continuation in pairs))


@torch.inference_mode()
def loss(model: Qwen3ForCausalLM, pairs: list[Pair]) -> float:
    """Return the mean cross-entropy of the completions in `pairs`, in nats per token."""
    total, num_tokens = 0.0, 0
    for prompt, continuation in pairs:
        logits = _following_logits(model, prompt, continuation)
        total += cross_entropy(logits, torch.tensor(continuation), reduction="sum").item()
        num_tokens += len(continuation)
    return total / num_tokens


@torch.inference_mode()
def seconds_per_token(
    models: list[Qwen3ForCausalLM], prompt: list[int], tokens_per_turn: int, num_tokens: int = 128
) -> list[float]:
    """Return each model's median time for one decode step, in seconds.

    The models alternate so that all see the same load. Short turns penalise the smaller model most, because each starts with
    cold CPU caches.
    """
    caches = [DynamicCache() for _ in models]
    for model, cache in zip(models, caches, strict=True):
        _forward(model, cache, prompt)
    times: list[list[float]] = [[] for _ in models]
    for _ in range(num_tokens // tokens_per_turn):
        for model, cache, spent in zip(models, caches, times, strict=True):
            spent += [_step_seconds(model, cache, prompt[-1]) for _ in range(tokens_per_turn)]
    return [statistics.median(spent) for spent in times]


def _step_seconds(model: Qwen3ForCausalLM, cache: Cache, token: int) -> float:
    started = time.perf_counter()
    int(_forward(model, cache, [token])[-1].argmax())
    return time.perf_counter() - started


def _forward(model: Qwen3ForCausalLM, cache: Cache, tokens: list[int]) -> Tensor:
    """Run a forward pass that appends `tokens` to the KV cache, and return the [tokens, vocab] logits."""
    logits: Tensor = model(torch.tensor([tokens]), use_cache=True, **{cache_name(model.forward): cache}).logits[0]
    return logits


def _following_logits(model: Qwen3ForCausalLM, prompt: list[int], continuation: list[int]) -> Tensor:
    """Return the [tokens, vocab] logits that predict each token of `continuation`."""
    logits: Tensor = model(torch.tensor([prompt + continuation]), use_cache=False).logits[0]
    return logits[len(prompt) - 1 : -1]
