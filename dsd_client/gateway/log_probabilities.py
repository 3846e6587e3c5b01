"""Formats token log-probabilities for the OpenAI API.

They describe the distribution that was sampled from, after temperature, top-k and top-p.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from dsd_client.gateway.responses import TokenLogprob, TopLogprob
from dsd_client.results import Token
from dsd_core.decoding.frames import Candidate

MIN_LOGPROB = -9999.0
"""OpenAI's substitute for a log-probability of minus infinity, which JSON cannot represent."""


@dataclass(frozen=True, slots=True)
class LogProbabilities:
    """Formats each token's log-probability together with the `best` most likely tokens at its position."""

    tokenizer: Any
    best: int

    def of(self, tokens: Sequence[Token]) -> list[TokenLogprob]:
        return [self._token(token) for token in tokens]

    def _token(self, token: Token) -> TokenLogprob:
        best = [self._entry(one.token, one.log_prob) for one in likeliest(token.top)[: self.best]]
        return {**self._entry(token.id, token.log_prob), "top_logprobs": best}

    def _entry(self, token: int, log_prob: float | None) -> TopLogprob:
        text = text_of(self.tokenizer, token)
        # A token with a partial UTF-8 character has no text, and the tokenizer does not expose its bytes.
        return {"token": text, "logprob": finite(log_prob), "bytes": None if "\ufffd" in text else list(text.encode())}


def likeliest(candidates: Sequence[Candidate]) -> Sequence[Candidate]:
    """Sort candidates by descending log-probability. They arrive ordered by the noise-perturbed scores used for sampling."""
    return sorted(candidates, key=lambda candidate: -candidate.log_prob)


def finite(log_prob: float | None) -> float:
    return MIN_LOGPROB if log_prob is None else max(log_prob, MIN_LOGPROB)


def text_of(tokenizer: Any, token: int) -> str:
    text: str = tokenizer.decode([token], skip_special_tokens=False)
    return text
