"""The models' outputs after each prefix, kept in a file, and the batches that compute what is missing.

Entries do not depend on the acceptance rule. So an interrupted run resumes, and a changed rule computes only new texts.
"""

import hashlib
import json
import sqlite3
from array import array
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.quality_batch import Batcher, Prefix, PrefixTree
from dsd_core.errors import UsageError
from dsd_core.speculation.drafting.shortlist import SHORTLIST_TOKENS
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import ROOT, TokenId
from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.sampling.filters import top_k_tokens
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_core.wire.codec import JUDGED_TOP_COUNT
from dsd_engine.model.interface import Span

LIKELY_TOKENS = SHORTLIST_TOKENS
"""The tokens whose probabilities are kept: those that a translation reads. The others hardly matter to a KL divergence."""
PARALLEL_PROMPTS = 16
"""Prompts in progress at once: enough rows for the fast kernels. With more, each row reads a longer attention mask."""


@dataclass(frozen=True, slots=True)
class Position:
    """A model's verdict after a prefix, and at temperature 1 the log-probabilities of its top and its likeliest tokens."""

    verdict: Verdict
    log_probs: dict[TokenId, float]

    @classmethod
    def of(cls, logits: NDArray[np.float32], rule: ChoiceRule, position: int) -> "Position":
        said = verdict(ROOT, logits, rule, position=position)
        tokens = [*top_k_tokens(logits, LIKELY_TOKENS).tolist(), *(each.token for each in said.top)]
        heights = logits - logits.max()
        log_probs = heights[tokens] - np.log(np.exp(np.maximum(heights, -80.0)).sum())
        return cls(said, dict(zip(tokens, log_probs.tolist(), strict=True)))


class Reader(Protocol):
    """A text that goes on once the positions after its `contexts` have been computed."""

    prompt: Prompt
    temperature: float
    models: Mapping[str, int]
    """Each model, with the most rows that it computes per token of the text."""
    max_tokens: int

    @property
    def is_finished(self) -> bool: ...

    @property
    def contexts(self) -> Sequence[tuple[str, Prefix]]:
        """The models and their tokens, at least once for each model."""

    def advance(self, *positions: Position) -> None:
        """Append a token, or add a context, given each context's position."""


class Recording:
    """The positions of any models. Raises UsageError if `path` is not a recording."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            self._database = sqlite3.connect(path)
            self._database.execute("CREATE TABLE IF NOT EXISTS positions_2 (prefix BLOB PRIMARY KEY, outputs TEXT)")
        except sqlite3.Error as error:
            raise UsageError(f"{path} cannot be used ({error}); delete it, or name another --out") from None

    def get(self, model: str, tokens: Prefix, reader: Reader) -> Position | None:
        key = _key(model, tokens, reader)
        row = self._database.execute("SELECT outputs FROM positions_2 WHERE prefix = ?", [key]).fetchone()
        if row is None:
            return None
        choice, margin, top, entropy, log_probs = json.loads(row[0])
        return Position(Verdict(ROOT, choice, margin, tuple(Candidate(*each) for each in top), entropy), dict(log_probs))

    def add(self, model: str, tokens: Prefix, reader: Reader, logits: NDArray[np.float32]) -> None:
        rule = ChoiceRule(reader.prompt.sampling(reader.temperature), top_count=JUDGED_TOP_COUNT)
        position = Position.of(logits, rule, len(tokens))
        said, log_probs = position.verdict, [(token, round(each, 4)) for token, each in position.log_probs.items()]
        top = [(each.token, each.log_prob, each.score) for each in said.top]
        outputs = json.dumps([said.choice, said.margin, top, said.entropy, log_probs])
        self._database.execute("INSERT OR IGNORE INTO positions_2 VALUES (?, ?)", [_key(model, tokens, reader), outputs])

    def save(self) -> None:
        self._database.commit()

    def close(self) -> None:
        self._database.close()


def _key(model: str, tokens: Prefix, reader: Reader) -> bytes:
    # The index seeds the noise.
    settings = json.dumps([Path(model).name, reader.prompt.index, len(reader.prompt.tokens), reader.temperature])
    return hashlib.sha256(settings.encode() + array("q", tokens).tobytes()).digest()


def finish_all(
    load: Callable[[str], Span], groups: Sequence[Sequence[Reader]], recording: Recording
) -> Generator[int, None, None]:
    """Finish all readers. After each pass, yield the number of leading groups that are finished.

    A group answers one prompt, and shares its rows until the texts diverge. The models are loaded only if rows are missing.
    """
    waiting = [number for number in reversed(range(len(groups))) if _advance(groups[number], recording)]
    if not waiting:
        return
    with ExitStack() as stack:
        models = {model: rows for reader in groups[0] for model, rows in reader.models.items()}
        batchers = {model: Batcher(stack.enter_context(closing(load(model))), _shared(model, groups)) for model in models}
        running: dict[int, dict[str, PrefixTree]] = {}
        while waiting or running:
            while waiting and len(running) < PARALLEL_PROMPTS:
                readers = groups[waiting[-1]]
                capacity = len(readers[0].prompt.tokens) + sum(each.max_tokens for each in readers if not each.is_finished)
                running[waiting.pop()] = {model: batcher.open(models[model] * capacity) for model, batcher in batchers.items()}
            for model, batcher in batchers.items():
                _compute(model, batcher, [(trees[model], groups[number]) for number, trees in running.items()], recording)
            for number in [number for number in running if not _advance(groups[number], recording)]:
                for tree in running.pop(number).values():
                    tree.kv_cache.close()
            recording.save()
            yield min([*running, *waiting, len(groups)])


def _contexts(model: str, readers: Sequence[Reader]) -> list[tuple[Prefix, Reader]]:
    return [(tokens, each) for each in readers if not each.is_finished for name, tokens in each.contexts if name == model]


def _shared(model: str, groups: Sequence[Sequence[Reader]]) -> Prefix:
    """Return the tokens with which all of a model's contexts begin, such as a system prompt."""
    texts = [tokens[:-1] for readers in groups for tokens, _ in _contexts(model, readers)] or [()]
    return texts[0][: min(common_prefix(texts[0], text) for text in texts)]


def _compute(model: str, batcher: Batcher, work: Sequence[tuple[PrefixTree, Sequence[Reader]]], recording: Recording) -> None:
    """Run one pass of a model, and record the positions that it completes."""
    wanted = [(tree, tokens, reader) for tree, readers in work for tokens, reader in _contexts(model, readers)]
    for tree, tokens, _ in wanted:
        tree.request(tokens)
    batcher.step([tree for tree, _ in work])
    for tree, tokens, reader in wanted:
        if tokens in tree.logits:
            recording.add(model, tokens, reader, tree.logits[tokens])
    for tree, _ in work:
        tree.logits.clear()


def _advance(readers: Sequence[Reader], recording: Recording) -> bool:
    """Decode as far as the recording reaches, and return whether rows are missing."""
    for reader in readers:
        while not reader.is_finished:
            positions = [position for context in reader.contexts if (position := recording.get(*context, reader))]
            if len(positions) < len(reader.contexts):
                break
            reader.advance(*positions)
    return not all(reader.is_finished for reader in readers)
