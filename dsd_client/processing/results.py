"""The SDK's result types: tokens, streamed chunks, statistics and completions."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from dsd_core.speculation.acceptance.fates import Fate
from dsd_core.speculation.events import FinishReason, Origin
from dsd_core.speculation.frames import Candidate


@dataclass(frozen=True, slots=True)
class DraftRecord:
    """A draft for the token with the index `position` in a completion, where the target chose `choice`.

    Drafts that continue a rejected one have no record, since they belong to no position of the completion.
    """

    position: int
    token: int
    choice: int
    rank: int
    """The draft's place among the drafts for that position, where 0 is the drafter's first."""
    confidence: float
    """The drafter's estimated probability that the target chooses it."""
    importance: float | None
    """The draft's importance by the request's signal, from 0 to 1. None if the last stage sent no top tokens."""
    gap: float | None
    """How far its score is below the choice's, in nats of noise-perturbed logits. None outside the target's top tokens."""
    fate: Fate

    def as_json(self) -> dict[str, Any]:
        return asdict(self) | {"fate": self.fate.value}


@dataclass(frozen=True, slots=True)
class Token:
    """A committed token. `text` is the text that it adds to the completion, and is empty within a partial character.

    `log_prob` and `top` (most likely first) are set only if log-probabilities were requested.
    """

    id: int
    text: str
    origin: Origin
    log_prob: float | None = None
    top: tuple[Candidate, ...] = ()
    drift: float = 0.0
    """A relaxed token's gap to the target's own choice, in nats of noise-perturbed logits."""
    is_forced: bool = field(default=False, kw_only=True)
    """Whether DSD wrote the token in the model's place, to close its reasoning."""
    drafts: tuple[DraftRecord, ...] = field(default=(), kw_only=True)
    """The drafts for its position, if the request has set `record_drafts`."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """Tokens that were committed together. `route` holds the addresses of the stages that served them.

    `rest` is text of earlier tokens that was held back until the completion ended.
    """

    tokens: tuple[Token, ...]
    route: tuple[str, ...]
    rest: str = ""

    @property
    def text(self) -> str:
        return "".join(token.text for token in self.tokens) + self.rest

    @property
    def token_ids(self) -> list[int]:
        return [token.id for token in self.tokens]

    def as_json(self) -> dict[str, Any]:
        return {
            "token_ids": self.token_ids,
            "text": self.text,
            "origin": [token.origin.value for token in self.tokens],
            "route": list(self.route),
            **_logprobs_json(self.tokens),
        }


@dataclass(frozen=True, slots=True)
class Stats:
    """The statistics of one request. Counts are tokens unless named otherwise.

    - Speed: `seconds_to_first_token` is the TTFT, with any queueing and the prefill, and `decode_tokens_per_second` the speed
      after it. `seconds` and `tokens_per_second` span the call to the last token, so a long prompt lowers that speed.
    - Drafts: `acceptance` is `accepted` over `verified`. `drafted` also counts alternatives, and `drafter_note` says why there
      were few.
    - Speculation's work: `bonus`, `recovered`, `wasted` and `near_ties`, and the format of the `activations` on each hop.
    - Relaxed acceptance: `acceptance_mode`, `acceptance_note`, `relaxed`, `relaxed_note`, `relaxed_seconds_saved`,
      `drift_nats`, `drift_max_nats` and `kl_bound_nats`.
    - Schedule: `schedule`, `schedule_reason`, `predicted_tokens_per_second` and `late_frames`.
    - Prefix cache: `cached_tokens` needed no prefill. `cache_miss`, `cache_note` and `prompt_changed_at` say why others did.
    - `seen_by` names the nodes that saw the request, and `reasoning_closed` says whether DSD cut the reasoning short.

    Words, such as those of `schedule_reason`, may change between releases.
    """

    prompt_tokens: int
    new_tokens: int
    drafted: int
    accepted: int
    recovered: int
    bonus: int
    rejections: int
    frames: int
    wasted: int
    near_ties: int
    seconds: float
    seconds_to_first_token: float
    tokens_per_second: float
    """The new tokens over all `seconds`, which include the prefill."""
    bytes_sent: int
    bytes_received: int
    network_seconds: float
    """The sum over all frames of round-trip time minus compute time. Overlapping frames each count in full."""
    reroutes: int
    """The number of failovers caused by lost, frozen or stopped stages."""
    lanes: int
    """The number of pipelines that were serving when the request ended."""
    seed: int
    acceptance_mode: str
    """The acceptance mode in effect: the requested one if relaxed acceptance was possible, and otherwise "exact".
    A plug-in's rule is "custom"."""
    acceptance_note: str
    """The reason why the requested acceptance mode was not used, or was used with limitations."""
    relaxed: int
    """The number of accepted drafts that differ from the target's choice."""
    drift_nats: float
    """The total drift of the tokens from relaxed acceptance, in nats."""
    drift_max_nats: float
    """The largest drift of a single token, in nats."""
    drift_budget: float | None
    tolerance: float
    latency_factor: float
    policy: Mapping[str, float]
    """The speculation policy's acceptance rate p, timings in seconds and plan. It is empty if speculation is off."""
    drafter: str
    """The drafter's name, with the reason for any fallback, or "" if there was no drafter."""

    cached_tokens: int = 0
    """The number of prompt tokens that every stage already had in its KV cache."""

    drafts: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """Statistics per kind of draft: `tokens_per_frame`, verified first choices (`judged`) and their hit rate (`right`)."""

    activations: Sequence[str] = ()
    """The format of the hidden states on each hop of the last pipeline, such as "fp32" (uncompressed) or "rot5"."""

    seen_by: Sequence[Mapping[str, str | None]] = ()
    """Every stage and remote drafter that the session has been opened on: its `peer_id` and `address`, the `name` that it gives
    itself, and the name of its `invitation`. An audit may later show the request to other trusted nodes."""

    kl_bound_nats: float | None = 0.0
    """Relaxed acceptance made this completion at most e to this power times as likely, so the mean over completions bounds the
    KL divergence from exact sampling. None if there is no bound, for the reason in `acceptance_note`."""

    drafter_note: str = ""
    """Why the drafter was asked for few of the tokens or none, or "" if it drafted most of them."""

    schedule: str = field(default="", kw_only=True)
    """How most tokens after the first were decoded: "plain", "rounds", "idle drafting", "taking turns", "pipelined trees"
    or "decoding ahead"."""

    schedule_reason: str = field(default="", kw_only=True)
    """Why that schedule was chosen, in words."""

    predicted_tokens_per_second: float = field(default=0.0, kw_only=True)
    """The speed after the first token that the policy predicted; 0 without speculation, and with a fixed draft length."""

    late_frames: int = field(default=0, kw_only=True)
    """The number of `frames` that travelled ahead of their inputs, which the stages' workers then supplied to each other."""

    cache_miss: str = ""
    """Why much of the caller's earlier text was prefilled again, or "": "prompt_changed", "settings_changed", "evicted" or
    "pipeline_moved"."""

    prompt_changed_at: int | None = None
    """The index of the first token that differs from the caller's earlier prompt, if the prompt or the settings changed."""

    cache_note: str = ""
    """The cause of the cache miss in words, such as "the prompt changed at token 812"."""

    decode_tokens_per_second: float = 0.0
    """The speed after the first token, so without queueing and prefill; 0 if the whole completion came at once."""

    relaxed_seconds_saved: float = field(default=0.0, kw_only=True)
    """An estimate of how much longer the completion would have taken, had its `relaxed` drafts been rejected."""

    relaxed_note: str = field(default="", kw_only=True)
    """The effect of relaxing ("12 tokens relaxed, about 1.1 s saved") or why it had none; "" without relaxing."""

    reasoning_closed: bool = field(default=False, kw_only=True)
    """Whether DSD closed the reasoning, to leave room for the answer before the token limit or the context's end."""

    @property
    def verified(self) -> int:
        """The positions of the completion that had a draft: accepted drafts plus rejections.

        `drafted` is far larger, because it also counts alternatives, and the drafts that follow a rejected one.
        """
        return self.accepted + self.rejections

    @property
    def acceptance(self) -> float:
        """The acceptance rate, `accepted / verified`. Every display of "drafts accepted" shows this ratio."""
        return self.accepted / self.verified if self.verified else 0.0


@dataclass(frozen=True, slots=True)
class Result:
    """A finished completion, with its finish reason and statistics."""

    tokens: tuple[Token, ...]
    text: str
    finish_reason: FinishReason
    stats: Stats
    stop_string: str | None = None
    """The stop string that ended the completion, if one did."""

    @property
    def token_ids(self) -> list[int]:
        return [token.id for token in self.tokens]

    @property
    def drafts(self) -> list[DraftRecord]:
        """The drafts for all tokens in order, if the request has set `record_drafts`."""
        return [draft for token in self.tokens for draft in token.drafts]

    def as_json(self) -> dict[str, Any]:
        drafts = [draft.as_json() for draft in self.drafts]
        return {
            "text": self.text,
            "token_ids": self.token_ids,
            "finish_reason": self.finish_reason.value,
            "stats": asdict(self.stats),
            **({"drafts": drafts} if drafts else {}),
            **_logprobs_json(self.tokens),
        }


@dataclass(frozen=True, slots=True)
class Usage:
    """The sums of these fields of `Stats` over so many `completions`, such as the rounds of a tool loop."""

    completions: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    new_tokens: int = 0
    seconds: float = 0.0

    def plus(self, stats: Stats) -> "Usage":
        return Usage(
            self.completions + 1,
            self.prompt_tokens + stats.prompt_tokens,
            self.cached_tokens + stats.cached_tokens,
            self.new_tokens + stats.new_tokens,
            self.seconds + stats.seconds,
        )


@dataclass(frozen=True, slots=True)
class PromptToken:
    """A prompt token, its log-probability, and the likeliest tokens at its position. An unscored token has neither."""

    id: int
    log_prob: float | None = None
    top: tuple[Candidate, ...] = ()


@dataclass(frozen=True, slots=True)
class PromptScores:
    """The log-probabilities of a prompt, one entry per token. The other fields are as in `Stats` and `Chunk`."""

    tokens: tuple[PromptToken, ...]
    cached_tokens: int
    reroutes: int
    route: tuple[str, ...]
    seconds: float
    seen_by: tuple[dict[str, str | None], ...] = field(default=(), hash=False)

    @property
    def log_likelihood(self) -> float:
        """The sum of the scored tokens' log-probabilities, in nats."""
        return sum(token.log_prob or 0.0 for token in self.tokens)

    def as_result(self) -> Result:
        """Return the scoring run as a completion without tokens."""
        values: dict[str, Any] = {each.name: each.type() for each in fields(Stats) if each.type in (int, float, str)}
        values |= {"prompt_tokens": len(self.tokens), "cached_tokens": self.cached_tokens, "reroutes": self.reroutes}
        values |= {"seconds": self.seconds, "seconds_to_first_token": self.seconds, "acceptance_mode": "exact"}
        return Result((), "", FinishReason.LENGTH, Stats(**values, drift_budget=None, policy={}, seen_by=self.seen_by))


def _logprobs_json(tokens: tuple[Token, ...]) -> dict[str, Any]:
    if not any(token.top for token in tokens):
        return {}
    entries = [
        {
            "token_id": token.id,
            "log_prob": token.log_prob,
            "top": [{"token_id": best.token, "log_prob": best.log_prob} for best in token.top],
        }
        for token in tokens
    ]
    return {"logprobs": entries}
