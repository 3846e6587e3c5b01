"""The claim that an audit checks: a completion, and the pipeline that produced it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from dsd_client.swarm.peers.pipeline_choice import RouteConstraints
from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.session.image_frames import NO_IMAGES, SessionImages
from dsd_client.swarm.session.prefix_index import PrefixIndex
from dsd_core.membership.ids import PeerId
from dsd_core.speculation.audit_budget import Tokens
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling.target import ChoiceRule

Pipeline = Sequence[Stage]


@dataclass(slots=True, eq=False, weakref_slot=True)
class AuditedChat:
    """A saved chat. Its claims all refer to it, so one flag reaches them in a session, a backlog, a queue or an audit."""

    is_deleted: bool = False


@dataclass(frozen=True, slots=True)
class Claim:
    """A completion, with the target's token choices that one pipeline reported for it."""

    pipeline: Pipeline
    rule: ChoiceRule
    prompt: Sequence[int] | Tokens
    tokens: tuple[int, ...]
    choices: Mapping[int, int]
    """The reported choices, by offset in the completion.

    Other pipelines may have verified the remaining offsets. With relaxed acceptance, a choice can differ from the committed
    token.
    """
    kept: PrefixIndex | None = None
    """The caller's prefix index, so that auditing pipelines use the prefix cache too. None disables caching."""
    images: SessionImages = NO_IMAGES
    cached_tokens: int = 0
    """The prompt tokens that the request did not have to prefill."""
    chat: AuditedChat | None = None

    @property
    def is_deleted(self) -> bool:
        return self.chat is not None and self.chat.is_deleted

    @property
    def peers(self) -> tuple[PeerId, ...]:
        return peers_of(self.pipeline)

    @property
    def length(self) -> int:
        return len(self.prompt) + len(self.tokens)

    @property
    def constraints(self) -> RouteConstraints:
        """The requirements for a pipeline that checks this claim."""
        return replace(RouteConstraints.of(self.rule, self.images.needs), tokens=self.length - 1)

    def choice(self, offset: int) -> TokenId:
        return TokenId(self.choices[offset])


def caches_prefixes(pipeline: Pipeline, claim: Claim) -> bool:
    return claim.kept is not None and all(stage.description.shares_prefixes for stage in pipeline)


def peers_of(pipeline: Pipeline) -> tuple[PeerId, ...]:
    return tuple(stage.peer for stage in pipeline)


def stages_outside(pipeline: Pipeline, other: Pipeline) -> Pipeline:
    return [stage for stage in pipeline if stage.peer not in peers_of(other)]


def shared_stages(pipeline: Pipeline, other: Pipeline) -> int:
    return len(pipeline) - len(stages_outside(pipeline, other))


def describe_route(pipeline: Pipeline) -> str:
    return " -> ".join(str(stage.address) for stage in pipeline)
