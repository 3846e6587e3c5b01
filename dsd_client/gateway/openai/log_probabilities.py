"""Formats token log-probabilities for the OpenAI API.

For generated tokens they describe the distribution that was sampled from, after temperature, top-k and top-p. For a prompt's
tokens they come from the unmodified logits.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from dsd_client.gateway.openai.schemas import CompletionLogprobs, TokenLogprob, TopLogprob
from dsd_client.processing.detokenizer import Detokenizer, special_ids
from dsd_client.processing.results import PromptToken, Token
from dsd_client.processing.token_bytes import token_bytes
from dsd_core.speculation.frames import Candidate

MIN_LOGPROB = -9999.0
"""OpenAI's substitute for a log-probability of minus infinity, which JSON cannot represent."""


@dataclass(frozen=True, slots=True)
class LogProbabilities:
    """Formats each token's log-probability together with the `best` most likely tokens at its position."""

    tokenizer: Any
    best: int

    def of(self, tokens: Sequence[Token]) -> list[TokenLogprob]:
        return [self._token(token) for token in tokens]

    def columns(self, tokens: Sequence[PromptToken | Token], offsets: list[int]) -> CompletionLogprobs:
        """Return the `logprobs` of /v1/completions. A prompt's first token has none, because nothing precedes it."""
        is_scored = [isinstance(token, Token) or token.log_prob is not None for token in tokens]
        pairs = list(zip(tokens, is_scored, strict=True))
        return {
            "tokens": [self._name(token.id) for token in tokens],
            "token_logprobs": [finite(token.log_prob) if scored else None for token, scored in pairs],
            "top_logprobs": [self._top(token.top) if scored else None for token, scored in pairs],
            "text_offset": offsets,
        }

    def _top(self, candidates: Sequence[Candidate]) -> dict[str, float]:
        top: dict[str, float] = {}
        for candidate in likeliest(candidates)[: self.best]:
            # Two tokens may have the same text. The likelier must stay, or a harness misjudges the greedy choice.
            top.setdefault(self._name(candidate.token), finite(candidate.log_prob))
        return top

    def _name(self, token: int) -> str:
        """Return a token's text, or for a part of a character its bytes as OpenAI writes them."""
        text, piece = text_of(self.tokenizer, token), token_bytes(self.tokenizer, token)
        return text if piece.decode(errors="ignore").encode() == piece else "bytes:" + "".join(map("\\x{:02x}".format, piece))

    def _token(self, token: Token) -> TokenLogprob:
        best = [self._entry(one.token, one.log_prob) for one in likeliest(token.top)[: self.best]]
        return {**self._entry(token.id, token.log_prob), "top_logprobs": best}

    def _entry(self, token: int, log_prob: float | None) -> TopLogprob:
        piece = token_bytes(self.tokenizer, token)
        return {"token": piece.decode(errors="replace"), "logprob": finite(log_prob), "bytes": list(piece)}


def prompt_offsets(tokenizer: Any, tokens: Sequence[int], text: str) -> list[int]:
    """Return the character offset of each token in the prompt `text`. A BOS that the tokenizer added has no width."""
    detokenizer = Detokenizer(tokenizer, (), marks=special_ids(tokenizer))
    pieces = [detokenizer.push(token) for token in tokens]
    decoded = "".join(pieces)
    added = len(decoded) - len(text) if decoded.endswith(text) else 0
    return [min(max(0, offset), len(text)) for offset in accumulate(map(len, pieces[:-1]), initial=-added)]


def likeliest(candidates: Sequence[Candidate]) -> Sequence[Candidate]:
    """Sort candidates by descending log-probability. They arrive ordered by the noise-perturbed scores used for sampling."""
    return sorted(candidates, key=lambda candidate: -candidate.log_prob)


def finite(log_prob: float | None) -> float:
    return MIN_LOGPROB if log_prob is None else max(log_prob, MIN_LOGPROB)


def text_of(tokenizer: Any, token: int) -> str:
    text: str = tokenizer.decode([token], skip_special_tokens=False)
    return text
