"""A session's settings, and the state that it keeps for one completion and for one request to its drafter."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from dsd_core.speculation.acceptance.evidence import LateRule
from dsd_core.speculation.acceptance.fates import DecidedDraft, fate_of
from dsd_core.speculation.acceptance.protocols import VerifiedDraft
from dsd_core.speculation.events import CommittedToken, FinishReason
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import DraftId, TokenId, TreeTokenId
from dsd_core.speculation.tree import TreeToken


@dataclass(frozen=True, slots=True)
class SessionConfig:
    """The settings that are fixed when a session opens."""

    capacity: int
    """The KV capacity reserved at every stage, in tokens, including `draft_slack`."""
    draft_slack: int = 0
    """The part of the KV capacity that is reserved for drafts, in tokens."""
    chunk: int = 512
    """The maximum number of rows per frame, which is the chunk size of chunked prefill."""
    round_seconds: float = 60.0
    """The maximum time to wait for a verdict, in seconds."""
    lanes: int = 1
    """The maximum number of lanes that serve at once."""
    standby: int = 0
    """The number of additional lanes that are kept warm for failover."""
    feed: int = 64
    """The maximum number of rows per catch-up frame. It is small because other sessions may queue behind such a frame."""
    asks_drafter: bool = True
    """Whether the session has a drafter. Without one, drafts come from the draft cache, prompt lookup and the grammar."""
    near_tie_nats: float = 1e-4
    """The margin below which a choice counts as a near tie, which another summation order might decide differently."""
    records_drafts: bool = False
    """Whether each committed token lists the drafts for its position."""
    may_decode_ahead: bool = True
    """Whether the policy may let a node with the whole model decode ahead, which then uses none of this session's drafts."""
    has_timeouts: bool = True
    """Whether a lane can become overdue. A node's own stage has no replacement, and its client times it."""


@dataclass(slots=True)
class DraftRequest:
    """A draft request in progress."""

    id: DraftId
    parents: tuple[TreeTokenId, ...]
    steps: int
    candidates: int
    asked_at: float
    is_prompt: bool
    """Whether the request includes the drafter's prefill, so that its duration says nothing about draft steps."""


@dataclass(slots=True)
class Completion:
    """The state of the completion being generated."""

    remaining: int
    end_tokens: frozenset[TokenId]
    cached: int
    """The minimum number of cached prompt tokens among the lanes that led while tokens were emitted."""
    begun: bool = False
    """Whether the first completion token has been committed."""
    finish_reason: FinishReason | None = None
    """The reason for the end, once the last token is committed."""
    relaxed: LateRule | None = None
    """The state of relaxed acceptance; None in exact mode."""
    paused_at: float | None = None
    """When a plug-in was asked for the ruling that is awaited, if one is. No lane is overdue because a plug-in is slow."""
    emitted: list[CommittedToken] = field(default_factory=list)
    """The tokens committed during the current step."""

    def fates(
        self, drafts: Sequence[TreeToken], verdict: Verdict, committed: TokenId, context: Sequence[TokenId]
    ) -> tuple[DecidedDraft, ...]:
        """Return what becomes of the tip's `drafts` as `committed` follows `context`. Call it before that is committed."""
        rulings, tolerance = (self.relaxed.rulings, self.relaxed.tolerance) if self.relaxed else ({}, 0.0)
        confidences = {draft.token: draft.confidence for draft in drafts}
        return tuple(
            DecidedDraft(
                VerifiedDraft.of(draft.token, verdict, confidences, context, tolerance),
                draft.rank,
                fate_of(draft.token, committed, verdict.choice),
                rulings[draft.id].importance if draft.id in rulings else None,
            )
            for draft in drafts
        )
