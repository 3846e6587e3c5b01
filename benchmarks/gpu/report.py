"""The checks of a run with their verdicts, and the report in Markdown."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

LABEL = (
    "All models have random weights. All stages and drafters share one card, so passes that would overlap on two machines "
    "compete, and the links between them are emulated."
)
TINY_LABEL = "This is the tiny form, which tests the command on a CPU. Its figures say nothing about a GPU."
GOAL_MINUTES = 15


class Verdict(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    """A wrong result, or a step that did not finish. Only this fails the command."""
    MET = "goal met"
    MISSED = "goal missed"
    MEASURED = "measured"
    SKIPPED = "skipped"


@dataclass(frozen=True, slots=True)
class Check:
    subject: str
    result: str
    verdict: Verdict = Verdict.MEASURED

    @classmethod
    def that(cls, subject: str, result: str, *, holds: bool) -> "Check":
        return cls(subject, result, Verdict.PASSED if holds else Verdict.FAILED)

    @classmethod
    def goal(cls, subject: str, result: str, *, is_met: bool) -> "Check":
        return cls(subject, result, Verdict.MET if is_met else Verdict.MISSED)


@dataclass(frozen=True, slots=True)
class Section:
    """A finished step."""

    name: str
    title: str
    seconds: float
    checks: Sequence[Check]


def has_failed(sections: Sequence[Section]) -> bool:
    return any(check.verdict == Verdict.FAILED for section in sections for check in section.checks)


def summary(sections: Sequence[Section], pending: Sequence[str]) -> str:
    """Return the counts of the verdicts, the time, and the steps that have not run."""
    counts = Counter(check.verdict for section in sections for check in section.checks)
    verdicts = ", ".join(f"{verdict}: {counts[verdict]}" for verdict in Verdict if verdict != Verdict.MEASURED)
    minutes = sum(section.seconds for section in sections) / 60
    text = f"Checks {verdicts}. They took {minutes:.1f} minutes, and all steps should take under {GOAL_MINUTES}."
    return f"{text} Not run yet: {', '.join(pending)}." if pending else text


def render(sections: Sequence[Section], pending: Sequence[str], *, is_tiny: bool) -> str:
    lines = ["# DSD on a GPU", "", f"{TINY_LABEL} {LABEL}" if is_tiny else LABEL, "", f"**{summary(sections, pending)}**"]
    for section in sections:
        lines += ["", f"## {section.title} (`{section.name}`, {section.seconds:.0f} s)", ""]
        lines += ["| check | result | verdict |", "|---|---|---|"]
        lines += [f"| {_cell(check.subject)} | {_cell(check.result)} | {check.verdict} |" for check in section.checks]
    return "\n".join(lines) + "\n"


def _cell(text: str) -> str:
    """Keep a program's message within one cell."""
    return " ".join(text.split()).replace("|", r"\|")
