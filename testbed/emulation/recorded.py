"""Read and write recorded completions, to which `fit_ranking` fits the draft cache, and which `replay_world.py` replays.

A recording is a JSON Lines file with one completion per line. `prompt` and `answer` are token ids. For each completion token,
`top` and `log_probs` hold the target's top tokens, `entropy` its entropy, and `drafts` a draft model's candidates with their
confidences. `python -m benchmarks record` writes this format.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from dsd_core.speculation.drafting.contexts import Candidates
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import ROOT, TokenId

SMOLLM2_REQUESTS = Path(__file__).with_name("recorded_requests.jsonl")
"""Six greedy answers of SmolLM2-1.7B, with the drafts of SmolLM2-135M."""


@dataclass(frozen=True)
class Text:
    """A prompt and the target's completion, as token ids."""

    prompt: tuple[TokenId, ...]
    answer: tuple[TokenId, ...]

    @property
    def tokens(self) -> tuple[TokenId, ...]:
        return self.prompt + self.answer


@dataclass(frozen=True)
class Trace(Text):
    """A recorded completion with the target's verdict at each position."""

    verdicts: tuple[Verdict, ...]
    drafts: tuple[Candidates, ...] = ()
    """A draft model's candidates for each position, if one was recorded."""
    temperature: float = 0.0

    @classmethod
    def parse(cls, line: str) -> "Trace":
        fields = json.loads(line)
        entropies = fields.get("entropy") or [0.0] * len(fields["answer"])
        known = zip(fields["answer"], fields["top"], fields["log_probs"], entropies, strict=True)
        verdicts = tuple(_verdict(*each) for each in known)
        drafts = tuple(tuple(DraftedToken(*each) for each in candidates) for candidates in fields.get("drafts", ()))
        return cls(tuple(fields["prompt"]), tuple(fields["answer"]), verdicts, drafts, fields.get("temperature", 0.0))

    def line(self) -> str:
        """Serialize the trace as one line of a recording."""
        best = list(map(_best, self.verdicts))
        fields = {
            "prompt": self.prompt,
            "answer": self.answer,
            "top": [tokens for tokens, _ in best],
            "log_probs": [log_probs for _, log_probs in best],
            "entropy": [round(verdict.entropy or 0.0, 3) for verdict in self.verdicts],
            "drafts": [[(each.token, round(each.confidence, 3)) for each in candidates] for candidates in self.drafts],
            "temperature": self.temperature,
        }
        return json.dumps(fields, separators=(",", ":"))

    def hit_rate(self) -> float:
        """Return the share of positions at which the draft model's first candidate is right."""
        return sum(drafts[0].token == token for drafts, token in zip(self.drafts, self.answer, strict=True)) / len(self.answer)

    def with_wrong_drafts(self) -> "Trace":
        """Return the trace of a drafter that is as confident as ever, and never right."""
        return replace(self, drafts=tuple((replace(drafts[0], token=TokenId(1)),) for drafts in self.drafts))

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


def write_recording(answers: Iterable[Trace], file: Path) -> None:
    """Write traces to a JSON Lines file."""
    file.write_text("".join(f"{answer.line()}\n" for answer in answers))
