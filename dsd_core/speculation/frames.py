"""The messages between a client and the stages: frames of tree tokens go out, and verdicts come back."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import TypeVar

from dsd_core.speculation.ids import TokenId, TreeTokenId

MAX_VERDICT_ROWS = 128
"""The maximum number of rows per frame that request a verdict. Each needs logits for the whole vocabulary."""
MAX_TOP_COUNT = 20
"""The maximum number of top tokens that a verdict reports."""
MAX_HEAD_DEPTH = 8
"""The maximum number of steps that a draft head drafts after a frame."""
MAX_HEAD_CANDIDATES = 4
"""The maximum number of candidates that a draft head proposes for one position."""
MAX_GROUPS = 64
"""The maximum number of groups into which a stage divides its sessions."""
MAX_TREE_TOKEN_ID = (1 << 32) - 1
"""The highest id that a frame, or a message on the workers' link, can hold."""
MAX_END_TOKENS = 64
"""Maximum end tokens per grammar or grant. Models have only a handful."""
MAX_AHEAD_TOKENS = 256
"""The most tokens that a node decodes ahead of its client. That hides a round trip of 250 ms at 750 tokens/s."""
IDS_PER_GRANTED_TOKEN = 64
"""The ids that a node may use for each token of a grant. Its drafts take ids too, but seldom ten per token."""

Node = TypeVar("Node")


@dataclass(frozen=True, slots=True)
class FrameRow:
    """One row of a frame: a tree token, its parent, and whether a verdict is requested for it."""

    id: TreeTokenId
    parent: TreeTokenId
    token: TokenId
    wants_verdict: bool = True


@dataclass(frozen=True, slots=True)
class Frame:
    """Tree tokens that are sent together. `keep` is the deepest committed tree token, which may be in this frame."""

    nodes: tuple[FrameRow, ...]
    keep: TreeTokenId
    head_depth: int | None = None
    """The most steps that the draft head drafts after this frame: 0 pauses the head, and None means the session's depth."""
    groups: int = field(default=0, repr=False)
    """The groups in which the pipeline's sessions should share passes; 0 if this frame is not to wait for any."""
    wanted_rows: int = field(default=0, repr=False)
    """The size that its session would like every frame of those groups to have; 0 for no opinion."""
    defers_drafts: bool = field(default=False, repr=False)
    """Whether the verdicts should leave before the head drafts. Its drafts then follow in a message of their own."""
    skips_refuted: bool = field(default=False, repr=False)
    """Whether the last stage may leave out the drafts that its own choices refute: their verdicts, and if it can their pass."""
    feeds_next: bool = field(default=False, repr=False)
    """Whether the last stage should send its last choice and its head's drafts to the first, as the next frame's tokens."""
    following: "FrameAhead | None" = field(default=None, repr=False)
    """The next frame, if its inputs come late. A frame without rows may announce it."""
    grant: "Grant | None" = field(default=None, repr=False)
    """A grant with rows begins a run after the last one, and one without renews or ends it. Any other frame ends it too."""


@dataclass(frozen=True, slots=True)
class Grant:
    """Lets a node with the whole model decode ahead (`ahead/`). A renewal states only the first two fields."""

    after: TreeTokenId
    """The committed token that the run follows. It gets an ordinary verdict."""
    tokens: int
    """The verdicts that the node may stream in this run so far; 0 ends the run."""
    max_tokens: int = 0
    """The verdicts after which the run ends."""
    end_tokens: tuple[TokenId, ...] = ()
    may_draft: bool = False
    """Whether the node may draft with its draft model or with lookups. It uses its head if the session does."""

    @property
    def last_id(self) -> TreeTokenId:
        """The highest id that the node may use. The client's next frame has higher ones."""
        return TreeTokenId(self.after + IDS_PER_GRANTED_TOKEN * self.tokens)


@dataclass(frozen=True, slots=True)
class FrameAhead:
    """The shape of a frame whose inputs do not exist yet: the target's choice after `parent`, and a chain of drafts."""

    parent: TreeTokenId
    first: TreeTokenId
    """The id of its first row, which is committed. The others have the next ids."""
    rows: int
    head_depth: int | None = None
    end_tokens: tuple[TokenId, ...] = ()
    """The choices that end the completion. They are never computed, since a recurrent state could not take them back."""

    def frame(self) -> Frame:
        """Return the frame with placeholders for its tokens."""
        ids = [TreeTokenId(self.first + offset) for offset in range(self.rows)]
        nodes = tuple(map(FrameRow, ids, [self.parent, *ids], [TokenId(0)] * self.rows))
        return Frame(nodes, self.first, self.head_depth, skips_refuted=self.rows > 1, feeds_next=True)


class Lateness(IntEnum):
    """Says whether a frame's inputs came late. A pipeline reports the lowest value of its stages."""

    IMPOSSIBLE = 0
    POSSIBLE = 1
    """The stage has its links to the other workers, and no other session."""
    USED = 2


def split_into_frames(nodes: Sequence[Node], asked: int, chunk: int) -> list[Sequence[Node]]:
    """Split rows into frames of at most `chunk` rows, or smaller ones if the last `asked` rows request too many verdicts."""
    most = chunk if asked <= MAX_VERDICT_ROWS else min(chunk, MAX_VERDICT_ROWS)
    return [nodes[start : start + most] for start in range(0, len(nodes), most)]


@dataclass(frozen=True, slots=True)
class Candidate:
    """One of the target's best tokens: its log-probability and its perturbed score."""

    token: TokenId
    log_prob: float
    score: float


@dataclass(frozen=True, slots=True)
class Verdict:
    """The target's own choice for the position after `node`.

    `margin` is the lead of the choice over the runner-up in perturbed score, in nats. `top` (best first) and `entropy`
    (nats, of the distribution sampled from) are there only when the session asked for statistics.
    """

    node: TreeTokenId
    choice: TokenId
    margin: float
    top: tuple[Candidate, ...] = ()
    entropy: float | None = None
    scored_log_prob: float | None = None
    """The log-probability of the prompt's next token, if the session scores a prompt."""


@dataclass(frozen=True, slots=True)
class HeadInfo:
    """A last stage's draft head: "mtp" or "eagle3", and the increasing layers whose inputs it needs from all stages."""

    kind: str
    taps: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class HeadDrafts:
    """A draft head's candidates for the positions after the target's choice at `node`."""

    node: TreeTokenId
    steps: tuple[tuple[tuple[TokenId, float], ...], ...]
    """Each position's (token, confidence) pairs, best first. A step continues the best of the one before. May be empty."""
    seconds: float
    """How long draft heads worked after the frame's verdicts were sampled. It is not part of their `ComputeTime`."""
    is_batched: bool = False
    """Whether the sessions of a pass share the head's steps."""
    range_size: int = 0
    """The number of tokens whose logits a step has computed, or 0 for the whole vocabulary."""


@dataclass(frozen=True, slots=True)
class Sharing:
    """Describes how a frame's passes were shared with other sessions."""

    sessions: int = 0
    """The decoding sessions in its latest pass, including its own."""
    other_rows: int = 0
    """The rows of other sessions in its passes: the mean over the stages, weighted by their times."""
    decoding: int = 0
    """The fewest decoding sessions at any stage, including its own; 0 if a stage cannot form groups."""
    usual_rows: int = 0
    """The median of their `Frame.wanted_rows` at the first stage."""
    wants_chains: bool = False
    """Whether passes are cheaper at every stage if each of their frames is a chain of `usual_rows` rows."""


UNSHARED = Sharing()


@dataclass(frozen=True, slots=True)
class ComputeTime:
    """The seconds that the stages have spent computing a frame so far: in total, and at the slowest stage."""

    total: float = 0.0
    slowest: float = 0.0
    other_sessions: int = 0
    """The most other sessions that shared the frame's pass, or waited for it, at any one stage."""
    transfer: float = 0.0
    """The seconds for which the frame occupied the links between stages, as their senders estimate it. Not part of `total`."""
    slowest_transfer: float = 0.0
    sharing: Sharing = field(default=UNSHARED, repr=False)
    lateness: Lateness = field(default=Lateness.IMPOSSIBLE, repr=False)

    def plus(
        self, seconds: float, other_sessions: int = 0, sharing: Sharing = UNSHARED, lateness: Lateness = Lateness.IMPOSSIBLE
    ) -> "ComputeTime":
        """Add the pass of one more stage."""
        slowest, others = max(self.slowest, seconds), max(self.other_sessions, other_sessions)
        if self.total:
            other_rows = (self.total * self.sharing.other_rows + seconds * sharing.other_rows) / (self.total + seconds)
            decoding = min(self.sharing.decoding, sharing.decoding)
            wants_chains = self.sharing.wants_chains and sharing.wants_chains
            sharing = Sharing(sharing.sessions, round(other_rows), decoding, self.sharing.usual_rows, wants_chains)
            lateness = min(self.lateness, lateness)
        return ComputeTime(self.total + seconds, slowest, others, self.transfer, self.slowest_transfer, sharing, lateness)

    def plus_transfer(self, seconds: float) -> "ComputeTime":
        if not seconds:
            return self
        return replace(self, transfer=self.transfer + seconds, slowest_transfer=max(self.slowest_transfer, seconds))


NO_TIME = ComputeTime()
