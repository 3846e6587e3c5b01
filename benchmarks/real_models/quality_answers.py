"""Answers of a real target under several acceptance rules, computed without a network.

Each position is decided by the session's own rule and gain guard, from the target's verdict and the drafter's candidates. Only
the timing is assumed: which candidates are in flight when the verdict arrives. So no row is spent on a rejected draft.
"""

from collections.abc import Mapping, Sequence

from benchmarks.real_models.humaneval import function_body
from benchmarks.real_models.model_files import Pair
from benchmarks.real_models.prompts import Prompt
from benchmarks.real_models.quality_batch import Prefix
from benchmarks.real_models.recorded_drafters import Drafter, MissingPosition, TranslatedDrafter
from benchmarks.real_models.recording import Position
from dsd_client.processing.target_model import TargetModel
from dsd_core.speculation.acceptance.acceptance import Acceptance, contenders
from dsd_core.speculation.acceptance.gain import Gain
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.drafting.contexts import Candidates
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import ROOT, TokenId
from dsd_core.speculation.tree import TokenTree

MIN_SENT_CONFIDENCE = 0.2
"""The first candidate is always taken to be in flight, the others from this confidence on."""
SAMPLED_TEMPERATURE = 0.7


class Follower:
    """Collects one model's positions after some beginnings of a known text. They are computed together, as in a prefill."""

    def __init__(self, prompt: Prompt, prefixes: Sequence[Prefix], temperature: float, model: str) -> None:
        """`prefixes` include the prompt, and grow in length. There must be at least one."""
        self.prompt = prompt
        self.temperature = temperature
        self.max_tokens = len(prefixes[-1]) - len(prompt.tokens) + 1
        self.models: Mapping[str, int] = {model: 1}
        self.contexts = [(model, prefix) for prefix in prefixes]
        self.positions: Sequence[Position] = ()

    @property
    def is_finished(self) -> bool:
        return bool(self.positions)

    def advance(self, *positions: Position) -> None:
        self.positions = positions


class Answer:
    """One prompt's answer under one rule, as a new client would get it."""

    def __init__(
        self,
        prompt: Prompt,
        rule: Acceptance,
        temperature: float,
        pair: Pair,
        zones: Zones,
        target: TargetModel,
        max_tokens: int,
        drafter: Drafter | TranslatedDrafter | None = None,
    ) -> None:
        self.tokens = prompt.tokens
        self.prompt = prompt
        self.temperature = temperature
        self.max_tokens = max_tokens
        self.log_probs: list[float] = []
        """The target's log-probability of each generated token at temperature 1, in nats."""
        self.drafts: list[Candidates] = []
        """The drafter's candidates for each generated token."""
        self.not_greedy = self.relaxed = 0
        self.has_ended = False
        """Whether the model ended the answer within `max_tokens`."""
        self._rule = rule
        self._zones = zones
        self._target = target
        self._gain = Gain()
        self._pair, self._drafter = pair, drafter or Drafter(temperature)
        self.models: Mapping[str, int] = {pair.target: 1, pair.drafter: self._drafter.rows_per_token}

    @property
    def completion(self) -> Prefix:
        return self.tokens[len(self.prompt.tokens) :]

    @property
    def text(self) -> str:
        return str(self._target.tokenizer.decode([token for token in self.completion if token not in self._target.end_tokens]))

    @property
    def is_finished(self) -> bool:
        return self.has_ended or len(self.log_probs) == self.max_tokens

    @property
    def contexts(self) -> Sequence[tuple[str, Prefix]]:
        return [(self._pair.target, self.tokens), *((self._pair.drafter, each) for each in self._drafter.contexts(self.tokens))]

    def advance(self, *positions: Position) -> None:
        """Append a token, given the target's position and the drafter's, unless the drafter needs a further one."""
        try:
            candidates = self._drafter.guess(self.tokens, *positions[1:])
        except MissingPosition:
            return
        self._append(positions[0], candidates)

    def _append(self, target: Position, candidates: Candidates) -> None:
        token = self._accepted(target.verdict, candidates)
        is_relaxed = token != target.verdict.choice
        self._zones.push(token)
        self._gain.committed(forgiven=is_relaxed, missed=all(each.token != token for each in _in_flight(candidates)))
        self._drafter.learn(token)
        self.drafts.append(candidates)
        self.log_probs.append(target.log_probs[token])
        self.relaxed += is_relaxed
        self.not_greedy += target.log_probs[token] < max(target.log_probs.values())
        self.tokens += (token,)
        left_function = self.prompt.dataset == "humaneval" and function_body(self.text) != self.text
        self.has_ended = left_function or token in self._target.end_tokens

    def _accepted(self, said: Verdict, candidates: Candidates) -> TokenId:
        tree, ranked = TokenTree(), enumerate(_in_flight(candidates))
        sent = [tree.add(ROOT, each.token, rank=rank, confidence=each.confidence) for rank, each in ranked]
        relaxed = self._rule.forgive(said, contenders(said, sent), 0.0) if self._gain.pays else None
        return relaxed.node.token if relaxed and self._zones.allows(relaxed.node.token, said.choice) else said.choice


def _in_flight(candidates: Candidates) -> Candidates:
    return (*candidates[:1], *(each for each in candidates[1:] if each.confidence >= MIN_SENT_CONFIDENCE))
