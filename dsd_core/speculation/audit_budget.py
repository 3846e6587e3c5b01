"""The default audit schedule, which spends a fixed share of the computed rows.

To check one token, another pipeline must recompute its whole context. So each finished answer starts an audit with

    probability = WORK_SHARE * rows that the request computed / rows that the audit would compute

The expected cost is then that share for every single request, however long its context and however short-lived its client.
There is no balance that an audit could use up, so having seen one, or none, tells a node nothing about the next draw.

That probability is small at depth. But the recomputed context passes the conversation's earlier answers, so an audit checks
those too, and each later turn is another chance to find a false token.
"""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.prefix import common_prefix
from dsd_core.speculation.prefix_hashes import BLOCK

Claim = TypeVar("Claim")
Tokens = NDArray[np.int64]

WORK_SHARE = 0.05
"""The expected rows that default audits compute, as a share of the rows of the requests."""
MAX_COST_RATIO = 1.5
"""How much dearer the earlier answers may make an audit. Without a limit, audits of a repeated prompt would get ever rarer."""
CONTINUED_SHARE = 0.9
"""The share of a prompt that the next one must repeat to continue its conversation. Templates rewrite a prompt's end."""
MAX_CONVERSATIONS, MAX_TURNS = 64, 64
"""The conversations, and the answers of each, that wait for a later draw. Older ones have had their own."""


@dataclass(slots=True)
class _Turn(Generic[Claim]):
    """An unchecked answer. Its prompt and answer are the first `shared` tokens of the next turn's, followed by `tail`."""

    claim: Claim
    prompt_tokens: int
    recheck_rows: int
    shared: int
    tail: Tokens = field(default_factory=lambda: np.empty(0, np.int64))

    @property
    def extra_rows(self) -> int:
        """The rows that it adds to the latest turn's context. Leaving a cached prefix recomputes up to a block."""
        return self.recheck_rows + (len(self.tail) + BLOCK if len(self.tail) else 0)


class Backlog(Generic[Claim]):
    """The unchecked answers of one conversation on one pipeline."""

    def __init__(self, pipeline: Sequence[Hashable] = (), caller: Hashable = None) -> None:
        self.pipeline = pipeline
        self.caller = caller
        self.used_at = 0.0
        self.tokens: Tokens = np.empty(0, np.int64)
        """The latest prompt and its answer."""
        self._prompt_tokens = 0
        self._turns: list[_Turn[Claim]] = []

    def continued_tokens(self, prompt: Tokens) -> int:
        """Return how many tokens `prompt` shares with this conversation, or 0 if it belongs to another."""
        shared = common_prefix(self.tokens, prompt)
        return shared if shared >= CONTINUED_SHARE * self._prompt_tokens else 0

    def add(self, claim: Claim, prompt: Tokens, answer: Sequence[int], recheck_rows: int = 0) -> None:
        """Append an answer, whose audit may compute `recheck_rows` besides its prompt and itself."""
        if self._turns:
            last = self._turns[-1]
            last.shared = common_prefix(self.tokens, prompt[:-1])
            last.tail = self.tokens[last.shared :].copy()
        self.tokens, self._prompt_tokens = np.concatenate([prompt, np.array(answer, np.int64)]), len(prompt)
        self._turns.append(_Turn(claim, len(prompt), recheck_rows, shared=len(self.tokens)))
        while len(self._turns) > MAX_TURNS or self.audit_rows > MAX_COST_RATIO * (len(self.tokens) + recheck_rows):
            del self._turns[0]

    @property
    def audit_rows(self) -> int:
        """The most rows that a pipeline with an empty prefix cache computes to check all answers in order."""
        return len(self.tokens) + sum(turn.extra_rows for turn in self._turns)

    def probability(self, cached_tokens: int) -> float:
        """Return the probability of an audit after the latest answer, of whose prompt `cached_tokens` needed no prefill."""
        return WORK_SHARE * (len(self.tokens) - min(cached_tokens, self._prompt_tokens)) / self.audit_rows

    def take(self) -> list[tuple[Claim, Tokens]]:
        """Remove and return the unchecked claims with their prompts, oldest first."""
        taken, tokens = [], self.tokens
        while self._turns:
            turn = self._turns.pop()
            tokens = np.concatenate([tokens[: turn.shared], turn.tail]) if len(turn.tail) else tokens[: turn.shared]
            taken.append((turn.claim, tokens[: turn.prompt_tokens]))
        return taken[::-1]


class Backlogs(Generic[Claim]):
    """A client's recent conversations. One that has been idle for `idle_seconds` is over."""

    def __init__(self, idle_seconds: float) -> None:
        self._idle_seconds = idle_seconds
        self._backlogs: list[Backlog[Claim]] = []
        """Least recently used first."""

    def of(self, pipeline: Sequence[Hashable], caller: Hashable, prompt: Tokens, now: float) -> Backlog[Claim]:
        """Return the backlog of the conversation that `prompt` continues, or a new one."""
        self.expire(now)
        own = [each for each in self._backlogs if (each.pipeline, each.caller) == (pipeline, caller)]
        # The new one comes first, so that it wins unless another shares tokens.
        found = max([Backlog[Claim](pipeline, caller), *own], key=lambda each: each.continued_tokens(prompt))
        found.used_at = now
        self._backlogs = [*(each for each in self._backlogs if each is not found), found][-MAX_CONVERSATIONS:]
        return found

    def expire(self, now: float) -> None:
        self._backlogs = [each for each in self._backlogs if now - each.used_at < self._idle_seconds]

    def lengths_on(self, peer: Hashable) -> list[int]:
        """Return the tokens of each conversation that `peer` serves."""
        return [len(each.tokens) for each in self._backlogs if peer in each.pipeline]
