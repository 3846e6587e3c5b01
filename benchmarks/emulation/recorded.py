"""Read and write recorded completions, for replays and for sleeping stages.

A recording is a JSON Lines file with one completion per line. `prompt` and `answer` are token ids. For each completion token,
`top` and `log_probs` hold the target's top tokens and `entropy` its entropy. Each entry of `drafts` is a rejected draft: its
offset in the completion, its tokens, and the top tokens and log probabilities after it. `python -m benchmarks record` writes
this format.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar

from dsd_client.target_model import TargetModel
from dsd_core import embedded
from dsd_core.decoding.frames import Candidate, Verdict
from dsd_core.decoding.ids import ROOT, TokenId

Item = TypeVar("Item")


@dataclass(frozen=True)
class Text:
    """A prompt and the target's completion, as token ids."""

    prompt: tuple[TokenId, ...]
    answer: tuple[TokenId, ...]

    @property
    def tokens(self) -> tuple[TokenId, ...]:
        return self.prompt + self.answer


@dataclass(frozen=True)
class RejectedDraft:
    """Draft tokens that diverge from a completion after `offset` tokens, and the target's verdict after them."""

    offset: int
    tokens: tuple[TokenId, ...]
    verdict: Verdict


@dataclass(frozen=True)
class Trace(Text):
    """A recorded completion with the target's verdict at each position."""

    verdicts: tuple[Verdict, ...]
    drafts: tuple[RejectedDraft, ...] = ()

    @classmethod
    def parse(cls, line: str) -> "Trace":
        fields = json.loads(line)
        entropies = fields.get("entropy") or [0.0] * len(fields["answer"])
        known = zip(fields["answer"], fields["top"], fields["log_probs"], entropies, strict=True)
        drafts = [
            RejectedDraft(count, tuple(tokens), _verdict(top[0], top, log_probs, 0.0))
            for count, tokens, top, log_probs in fields.get("drafts", ())
        ]
        return cls(tuple(fields["prompt"]), tuple(fields["answer"]), tuple(_verdict(*each) for each in known), tuple(drafts))

    def line(self) -> str:
        """Serialize the trace as one line of a recording."""
        best = list(map(_best, self.verdicts))
        fields = {
            "prompt": self.prompt,
            "answer": self.answer,
            "top": [tokens for tokens, _ in best],
            "log_probs": [log_probs for _, log_probs in best],
            "entropy": [round(verdict.entropy or 0.0, 3) for verdict in self.verdicts],
            "drafts": [[draft.offset, draft.tokens, *_best(draft.verdict)] for draft in self.drafts],
        }
        return json.dumps(fields, separators=(",", ":"))

    def ended_by(self, token: TokenId) -> "Trace":
        """Return the trace ending in `token`, which is appended if the recording stopped before the target did."""
        if self.answer[-1] == token:
            return self
        sure = _verdict(token, [token], [-1e-3], 0.0)
        return replace(self, answer=(*self.answer, token), verdicts=(*self.verdicts, sure))

    def after(self) -> Iterator[tuple[tuple[TokenId, ...], Verdict]]:
        """Yield each prefix, starting with the prompt, and the target's verdict after it."""
        for length, verdict in enumerate(self.verdicts, len(self.prompt)):
            yield self.tokens[:length], verdict


def _best(verdict: Verdict) -> tuple[list[TokenId], list[float]]:
    return [best.token for best in verdict.top], [round(best.log_prob, 3) for best in verdict.top]


def _verdict(choice: TokenId, top: Sequence[TokenId], log_probs: Sequence[float], entropy: float) -> Verdict:
    best = tuple(Candidate(TokenId(token), log_prob, log_prob) for token, log_prob in zip(top, log_probs, strict=True))
    margin = best[0].score - best[1].score if len(best) > 1 else 1.0
    return Verdict(ROOT, choice, margin, best, entropy)


def read_recording(file: Path) -> list[Trace]:
    """Read a recording, skipping one-token completions, which have no decode step."""
    answers = map(Trace.parse, file.read_text().splitlines())
    return [answer for answer in answers if len(answer.answer) > 1]


def spread(items: Sequence[Item], count: int) -> list[Item]:
    """Return up to `count` evenly spaced items, in order."""
    return list(items[:: max(1, len(items) // count)][:count])


def write_recording(answers: Iterable[Trace], file: Path) -> None:
    """Write traces to a JSON Lines file."""
    file.write_text("".join(f"{answer.line()}\n" for answer in answers))


def recorded(prompts: Sequence[str], tokens: int) -> list[Text]:
    """Return the embedded target's greedy completions of at most `tokens` tokens."""
    from dsd_training.continuations import continuations  # a slow import that sleeping nodes do not need
    from dsd_training.shapes import load_model

    target = TargetModel.load(str(embedded.TARGET))
    asked = [target.tokens(prompt) for prompt in prompts]
    answered = continuations(load_model(embedded.TARGET), asked, tokens)
    return [Text(tuple(map(TokenId, head)), tuple(map(TokenId, body))) for head, body in zip(asked, answered, strict=True)]
