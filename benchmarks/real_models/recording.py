"""What a target and its drafter computed after each prefix, kept in a file.

Entries do not depend on the acceptance rule. So an interrupted run resumes, and a changed rule computes only new texts.
"""

import hashlib
import json
import sqlite3
from dataclasses import astuple, dataclass
from pathlib import Path

from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.quality_batch import Prefix
from dsd_core.decoding.drafting.belief import Belief
from dsd_core.decoding.frames import Candidate, Verdict
from dsd_core.decoding.ids import ROOT
from dsd_core.errors import UsageError


@dataclass(frozen=True, slots=True)
class Position:
    """The target's greedy verdict, the token that it would sample, and the drafter's candidates."""

    verdict: Verdict
    sampled: Candidate
    belief: Belief


class Recording:
    """The positions of one pair of models. Raises UsageError if `path` is not a recording."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            self._database = sqlite3.connect(path)
            self._database.execute("CREATE TABLE IF NOT EXISTS positions_1 (prefix BLOB PRIMARY KEY, outputs TEXT)")
        except sqlite3.Error as error:
            raise UsageError(f"{path} cannot be used ({error}); delete it, or name another --out") from None

    def get(self, prompt: Prompt, prefix: Prefix) -> Position | None:
        row = self._database.execute("SELECT outputs FROM positions_1 WHERE prefix = ?", [_key(prompt, prefix)]).fetchone()
        if row is None:
            return None
        choice, margin, top, entropy, sampled, belief = json.loads(row[0])
        verdict = Verdict(ROOT, choice, margin, tuple(Candidate(*each) for each in top), entropy)
        return Position(verdict, Candidate(*sampled), Belief(*belief))

    def add(self, prompt: Prompt, prefix: Prefix, position: Position) -> None:
        said, top = position.verdict, list(map(astuple, position.verdict.top))
        outputs = json.dumps([said.choice, said.margin, top, said.entropy, astuple(position.sampled), astuple(position.belief)])
        self._database.execute("INSERT OR IGNORE INTO positions_1 VALUES (?, ?)", [_key(prompt, prefix), outputs])

    def save(self) -> None:
        self._database.commit()

    def close(self) -> None:
        self._database.close()


def _key(prompt: Prompt, prefix: Prefix) -> bytes:
    # The index seeds the sampled token.
    return hashlib.sha256(json.dumps([prompt.index, len(prompt.tokens), prefix]).encode()).digest()
