"""The doctor's findings, and how they are printed."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum

from rich.console import Console
from rich.text import Text


class Level(StrEnum):
    """The severity of a finding, from the worst to the best."""

    WRONG = "wrong"
    WARNING = "warning"
    NOTE = "note"
    OK = "ok"


@dataclass(frozen=True, slots=True)
class Finding:
    subject: str
    level: Level
    says: str
    """The result of the check and, if there is a problem, how to fix it."""
    machine: str = ""
    """The name of the machine to look at, if the check covers several."""

    def describe(self) -> str:
        says = f"{self.machine}: {self.says}" if self.machine else self.says
        return f"{self.level:<8}{self.subject:<14}{says}"


def check_fallback(note: str) -> list[Finding]:
    """Return the finding for a `fallback_note`, if there is one. The fallback works, so it is no warning."""
    return [Finding("llama.cpp", Level.NOTE, note)] if note else []


def has_no_errors(found: Sequence[Finding]) -> bool:
    return all(finding.level is not Level.WRONG for finding in found)


def print_json(found: Sequence[Finding], **more: object) -> None:
    print(json.dumps({"well": has_no_errors(found), "findings": list(map(asdict, found)), **more}), flush=True)


def print_findings(found: Sequence[Finding]) -> None:
    styles = {Level.OK: "green", Level.NOTE: "cyan", Level.WARNING: "yellow", Level.WRONG: "bold red"}
    console = Console()
    for finding in found:
        line = Text(finding.describe())
        line.stylize(styles[finding.level], 0, len(finding.level))
        console.print(line, soft_wrap=True)
