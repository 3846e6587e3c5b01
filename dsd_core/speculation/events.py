"""The events that drive the session state machine, and the actions that it returns."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

from dsd_core.speculation.acceptance.fates import DecidedDraft
from dsd_core.speculation.acceptance.protocols import Ruling, VerifiedDraft
from dsd_core.speculation.costs import UNKNOWN_COSTS, PipelineCosts
from dsd_core.speculation.frames import NO_TIME, ComputeTime, Frame, HeadDrafts, Verdict
from dsd_core.speculation.ids import ROOT, DraftId, LaneId, TokenId, TreeTokenId

if TYPE_CHECKING:  # It imports numpy.
    from dsd_core.speculation.acceptance.zones import Zones


class Origin(Enum):
    """Where a committed token came from."""

    ACCEPTED = "accepted"
    """The drafter's first candidate was right."""
    RELAXED = "relaxed"
    """A draft that differs from the target's choice and was committed by relaxed acceptance."""
    RECOVERED = "recovered"
    """The target's correction of a wrong first candidate, whether or not another branch had drafted it."""
    BONUS = "bonus"
    """The target's token where nothing was drafted: after a fully accepted frame, and always in plain decoding."""


class DraftKind(Enum):
    """The source of a draft token."""

    MODEL = "model"
    """A draft model, running in this process or on a peer."""
    CACHE = "memory"
    """The draft cache: the target's latest top tokens after the same context."""
    COPY = "copy"
    """Prompt lookup: the continuation of the same n-gram in earlier text."""
    HEAD = "head"
    """A draft head at the last stage: MTP or EAGLE-3."""

    __hash__ = object.__hash__  # Every draft looks up its source's hit rate, and Enum's hash is a Python call.


class FinishReason(Enum):
    """The reason why a completion ended."""

    STOP = "stop"
    """The target generated an end token, or a stop string appeared."""
    LENGTH = "length"
    """The completion reached its token limit."""
    CANCELLED = "cancelled"
    """The caller cancelled the request or stopped reading."""


# -- events ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Ask:
    """Start a request. `tokens` is the whole prompt; a prefix that is already committed is not sent again."""

    tokens: Sequence[TokenId]
    max_new_tokens: int
    end_tokens: frozenset[TokenId] = frozenset()
    zones: "Zones | None" = None
    """Where relaxed acceptance must be exact in this completion. The session pushes each committed token to it."""
    is_exact: bool = False
    """Whether the whole completion is exact, whatever the session's acceptance rule."""


@dataclass(frozen=True, slots=True)
class DraftedToken:
    """A draft token, with the drafter's estimated probability that the target chooses it after the preceding tokens."""

    token: TokenId
    confidence: float
    kind: DraftKind = DraftKind.MODEL
    siblings: "tuple[DraftedToken, ...] | None" = field(default=None, repr=False)
    """The other candidates for its position, best first; None if unknown. Those of a branch's first token are branches."""


@dataclass(frozen=True, slots=True)
class Branch:
    """Consecutive draft tokens after `parent`. `rank` orders the branches of one parent, with 0 the best."""

    parent: TreeTokenId
    tokens: tuple[DraftedToken, ...]
    rank: int = 0


@dataclass(frozen=True, slots=True)
class Drafted:
    """The drafter's response to a Draft action. It has no branches if the drafter has nothing to propose."""

    request: DraftId
    branches: tuple[Branch, ...]
    seconds: float | None = None
    """The drafter's own compute time, if it has reported one."""


@dataclass(frozen=True, slots=True)
class Judged:
    """The response to a Judge action."""

    node: TreeTokenId
    ruling: Ruling


@dataclass(frozen=True, slots=True)
class LaneOpened:
    """A lane has opened, with an id that the session has not used before."""

    lane: LaneId
    held: Sequence[TokenId] = ()
    """The prefix that all of the lane's stages have cached, numbered 1, 2, ... from the root. The part that matches the
    prompt is not sent again."""
    highest: TreeTokenId = ROOT
    """The highest tree token id in use on any of the lane's stages, whose cached prefixes may differ in length."""
    capacity: int | None = None
    """The lane's KV capacity in tokens, if it may be less than the session needs. Another lane takes over when it fills."""
    costs: PipelineCosts = UNKNOWN_COSTS
    """The cost curves that its stages advertise, and which processes share cores."""
    sends_keepalives: bool = False
    """Whether the lane's stages report the progress of a prefill, and that they are alive during a long pass."""


@dataclass(frozen=True, slots=True)
class LaneDescribed:
    """The stages of an open lane have advertised their costs again. One may have calibrated itself anew since it opened."""

    lane: LaneId
    costs: PipelineCosts


@dataclass(frozen=True, slots=True)
class LaneLost:
    """A lane has failed, and everything sent to it is lost."""

    lane: LaneId


@dataclass(frozen=True, slots=True)
class LaneDraining:
    """A lane still serves but will shut down soon."""

    lane: LaneId


@dataclass(frozen=True, slots=True)
class LaneWaiting:
    """A stage of the lane is alive but waiting for KV capacity."""

    lane: LaneId


@dataclass(frozen=True, slots=True)
class LanePrefilled:
    """Every stage of the lane has accepted the session and prefilled the path to `node`, which is numbered by the lane."""

    lane: LaneId
    node: TreeTokenId = ROOT


@dataclass(frozen=True, slots=True)
class SourceCounts:
    """The drafts of one source, as in `Counts`."""

    kind: DraftKind
    judged: int
    right: int
    brought: int


@dataclass(frozen=True, slots=True)
class RunProgress:
    """Where streamed verdicts stand in their run (`ahead/`), and how the node has speculated since its previous message."""

    after: TreeTokenId
    """The run's `Grant.after`."""
    offset: int
    """The verdicts that the run has streamed before these."""
    origins: tuple[Origin, ...]
    """The origin of each verdict's choice on the node."""
    is_last: bool = False
    frames: int = 0
    drafted: int = 0
    wasted: int = 0
    sources: tuple[SourceCounts, ...] = ()


@dataclass(frozen=True, slots=True)
class VerdictsArrived:
    """Verdicts have arrived, with lane-local ids. Any order and duplicates are allowed; those of a lost lane are ignored."""

    lane: LaneId
    verdicts: tuple[Verdict, ...]
    time: ComputeTime = NO_TIME
    """The stages' compute time for the frame."""
    drafts: HeadDrafts | None = None
    replayed_from: int | None = None
    """The lowest position from which a recurrent stage recomputed committed tokens, if any did."""
    refuted: tuple[TreeTokenId, ...] = field(default=(), repr=False)
    """The frame's other rows, which were computed but not sampled (`Frame.skips_refuted`)."""
    drafts_follow: bool = field(default=False, repr=False)
    """Whether the lane's next event is the `HeadDrafted` of this frame."""
    run: RunProgress | None = field(default=None, repr=False)
    """The run's progress, if the node decodes ahead. Its verdicts come in order and once: each is for the choice before it."""


@dataclass(frozen=True, slots=True)
class HeadDrafted:
    """A head's drafts have followed the verdicts of a frame with `defers_drafts`. Only `send_ahead.py` waits for them."""

    lane: LaneId
    drafts: HeadDrafts


@dataclass(frozen=True, slots=True)
class Stop:
    """End the current completion now."""

    reason: FinishReason


@dataclass(frozen=True, slots=True)
class Tick:
    """A timer event, on which the session checks its deadlines."""


LaneEvent = VerdictsArrived | HeadDrafted | LaneDraining | LaneWaiting | LanePrefilled
"""The events that an open lane reports."""
Event = Ask | Drafted | Judged | LaneOpened | LaneDescribed | LaneEvent | LaneLost | Stop | Tick

# -- actions -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Draft:
    """Draft up to `candidates` branches of up to `steps` tokens after each of `parents`, and respond with Drafted.

    Branches of one parent differ in their first token and are ranked from 0. All parents form one batch. A branch may end
    once its joint probability is below `least`.
    """

    request: DraftId
    parents: tuple[TreeTokenId, ...]
    steps: int
    candidates: int = 1
    least: float = 0.0
    group_size: int = field(default=1, repr=False)
    """See `Contexts.group_size`."""

    def answered(self, proposals: Sequence[Sequence[tuple[DraftedToken, ...]]], seconds: float | None = None) -> Drafted:
        """Build the Drafted event from the drafter's branches for each parent, best first."""
        branches = (
            Branch(parent, run, rank)
            for parent, proposal in zip(self.parents, proposals, strict=True)
            for rank, run in enumerate(proposal)
        )
        return Drafted(self.request, tuple(branches), seconds)


@dataclass(frozen=True, slots=True)
class Judge:
    """Run `Adaptive.judge`, which calls a plug-in, and respond with Judged. Nothing is committed or sent until then."""

    node: TreeTokenId
    draft: VerifiedDraft


@dataclass(frozen=True, slots=True)
class Send:
    """Send a frame down a lane."""

    lane: LaneId
    frame: Frame


@dataclass(frozen=True, slots=True)
class Prune:
    """Tell every stage of a lane to skip these refuted drafts, numbered by the lane. Ignoring it only wastes work."""

    lane: LaneId
    nodes: tuple[TreeTokenId, ...]


@dataclass(frozen=True, slots=True)
class CommittedToken:
    """A completion token, with the verdict that committed it."""

    token: TokenId
    origin: Origin
    verdict: Verdict
    judge: LaneId | None
    """The lane that gave the verdict."""
    drift: float = 0.0
    """The token's gap to the target's choice, in nats of perturbed score; 0 under exact acceptance."""
    kl_bound: float = 0.0
    """The token's term of `Stats.kl_bound_nats`, which means nothing at temperature 0."""
    is_forced: bool = False
    """Whether the client wrote the token to close the reasoning."""
    drafts: tuple[DecidedDraft, ...] = field(default=(), repr=False)
    """The drafts for its position, if the session records them."""


@dataclass(frozen=True, slots=True)
class Emit:
    """Deliver committed tokens to the caller. They are never retracted."""

    tokens: tuple[CommittedToken, ...]


@dataclass(frozen=True, slots=True)
class OpenLane:
    """Open one more lane. Keep searching until LaneOpened can be reported, or give up.

    A replica serves alongside other lanes, and is useful only if it shares no stage with them.
    """

    replica: bool = False


@dataclass(frozen=True, slots=True)
class CloseLane:
    """Close a lane. The session sends it nothing more and ignores its verdicts."""

    lane: LaneId


@dataclass(frozen=True, slots=True)
class Finish:
    """The completion has ended, and the session is ready for another request."""

    reason: FinishReason


Action = Draft | Judge | Send | Prune | Emit | OpenLane | CloseLane | Finish
