"""Asks servers, and afterwards judges their answers by the whole model in this process.

Texts cannot simply be compared, since 16 bits round differently in every batch. Instead, each token must be one that sampling
could have chosen. That finds garbage, and tokens that are lost, repeated or another user's. It misses most errors within a
layer, for which the steps of agreement exist.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.gpu.report import Check
from benchmarks.gpu.rig import Rig
from benchmarks.gpu.session import Session
from benchmarks.two_machines.requests import Hook, Server, Timing, measure
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Span, Tokenizer
from testbed.emulation.gpu_profiles import USUAL_TOP_K
from testbed.emulation.virtual_gpu.vocabulary import words

TEMPERATURE = 1.0
MAX_RANK = 5 * USUAL_TOP_K
"""Rounding and lossy hidden states reorder the tokens a little. A wrong word ranks this high once in 40 times."""
JUDGED_PROMPT_TOKENS = 256
"""The judge reads only the end of a longer prompt, on whose beginning these models hardly depend."""
JUDGED_ROWS = 32
"""A pass returns so many rows of logits, of up to 1 MB each."""


@dataclass(frozen=True, slots=True)
class Answer:
    prompt: str
    wanted_tokens: int
    timing: Timing


class Answers:
    """The answers that a step has got from one model."""

    def __init__(self, rig: Rig, model: Path) -> None:
        self._rig = rig
        self._model = model
        self.all: list[Answer] = []

    async def ask(
        self, server: Server, seed: int, tokens: int, prompt_tokens: int = 0, on_first_token: Hook | None = None
    ) -> Timing:
        """Return an answer of `tokens` tokens. The seed chooses the prompt too. Raises OSError or DsdError."""
        prompt = words(prompt_tokens or self._rig.sizes.work.prompt_tokens, seed)
        timing = await asyncio.to_thread(measure, server, prompt, tokens, TEMPERATURE, seed, on_first_token)
        self.all.append(Answer(prompt, tokens, timing))
        return timing

    async def judge(self) -> None:
        """Report whether all answers are whole and right. The servers must have left the card."""
        self._rig.report(await asyncio.to_thread(judged, self._model, self._rig.card.device, self.all))


def judged(path: Path, device: str, answers: Sequence[Answer]) -> Check:
    model = find_model(str(path))
    tokenizer = model.tokenizer()
    with closing(model.runtime(device).load(range(model.shape.num_layers))) as span:
        ranks = [_ranks(span, tokenizer, answer) for answer in answers]
    wrong = sum(rank > MAX_RANK for each in ranks for rank in each)
    broken = sum(len(each) != answer.wanted_tokens for each, answer in zip(ranks, answers, strict=True))
    subject = f"Every answer is whole, and its tokens are among the whole model's {MAX_RANK} likeliest"
    result = f"{wrong} of {sum(map(len, ranks))} tokens are not, and {broken} of {len(answers)} answers have another length"
    return Check.that(subject, result, holds=bool(answers) and not wrong and not broken)


def _ranks(span: Span, tokenizer: Tokenizer, answer: Answer) -> list[int]:
    """Return the rank of each token of an answer. The likeliest has 1, and NaN ranks last."""
    messages = [{"role": "user", "content": answer.prompt}]
    chat = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
    prompt = tokenizer.encode(chat, add_special_tokens=False)[-JUDGED_PROMPT_TOKENS:]
    written = tokenizer.encode(" " + answer.timing.text.strip(), add_special_tokens=False)  # Servers drop the first space.
    tokens, ranks = np.array(prompt + written), list[int]()
    with closing(Session([span], len(tokens))) as session:
        session.prefill(tokens[: len(prompt) - 1])
        for start in range(len(prompt), len(tokens), JUDGED_ROWS):
            chosen = tokens[start : start + JUDGED_ROWS]
            [logits] = Session.compute([span], [session.line(tokens[start - 1 :][: len(chosen)])])
            less_likely = logits < np.take_along_axis(logits, chosen[:, None], axis=1)
            ranks += (span.vocab_size - less_likely.sum(axis=1)).tolist()
    return ranks
