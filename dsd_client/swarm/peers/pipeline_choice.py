"""Selects a pipeline from the stages that responded to a probe."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeGuard, TypeVar

from dsd_client.swarm.failover.health import Route
from dsd_client.swarm.peers.contact import Contact, PeerName
from dsd_client.swarm.peers.stage import Decoding, Stage, is_pipeline, names_of
from dsd_client.swarm.peers.transfer import prefill_seconds, slow_links
from dsd_core.errors import Code, DsdError, NoPeers, NotCovered, OutOfCapacity, Refused
from dsd_core.planning.routes.load import ROUNDS
from dsd_core.planning.routes.nearby import plausible_round_trips
from dsd_core.planning.routes.routing import Links, Offer, fastest_pipeline
from dsd_core.planning.routes.ways import advertised_round_trips
from dsd_core.speculation.images import ImageSupport
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.wire.hidden import DType
from dsd_core.wire.images import image_support_from_wire
from dsd_engine.grammar import RELEASE
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS

Failure = TypeVar("Failure", bound=BaseException)
Answers = Mapping[Contact, Stage | BaseException]
"""The result of probing each peer: its stage description, or the error."""
LATENCY_NOISE_SECONDS = 0.05
"""The error of a predicted latency on Wi-Fi or on a busy machine. A long conversation does not leave its cache for less."""


@dataclass(frozen=True, slots=True)
class RouteConstraints:
    """Requirements and preferences for a pipeline. What is in `failed`, `strikes` or `serving` is only a last resort."""

    dtype: DType | None = None
    failed: frozenset[PeerName] = frozenset()
    serving: frozenset[PeerName] = frozenset()
    strikes: tuple[tuple[Route, int], ...] = ()
    """Stages, hops and whole pipelines, each with its weight."""
    tried: frozenset[Route] = frozenset()
    """The strikes that rule a pipeline out for now. A silent stage is awaited to avoid these, but no others."""
    llguidance: str = ""
    """The llguidance version that the last stage must have, or "" for any."""
    tokens: int = 1
    """The KV cache tokens that every stage must be able to reserve for one session."""
    images: ImageSupport | None = None
    """The images that every stage must take. Any other stage would answer without having seen them."""
    computes_in_fp32: bool = False
    """Whether every stage must say that it computes in fp32."""
    is_audit: bool = False
    """Whether every stage must be drawn from the whole swarm. Accomplices of a cheat could all claim to be near."""
    decoding: Decoding = field(default=Decoding(), compare=False)
    """How the request decodes. That rules out no stage, so requests that differ only in it share their probes."""

    @classmethod
    def of(cls, rule: ChoiceRule, images: ImageSupport | None = None) -> "RouteConstraints":
        """Return the requirements for sampling by `rule`. A stage that misses them would silently sample differently."""
        return cls(llguidance=RELEASE if rule.grammar else "", images=images)

    @property
    def are_cacheable(self) -> bool:
        """Whether no constraint is specific to a running session, so that the selected pipeline can be cached."""
        return self == RouteConstraints(llguidance=self.llguidance, images=self.images)

    def allow(self, stage: Stage) -> bool:
        is_usable = not stage.description.draining and stage.can_hold(self.tokens)
        is_usable = is_usable and (stage.is_drawn or not self.is_audit)
        is_precise = not self.computes_in_fp32 or stage.dtype is stage.compute_dtype is DType.FLOAT32
        return is_usable and is_precise and self.dtype in (None, stage.dtype) and self.are_supported_by(stage)

    def are_supported_by(self, stage: Stage) -> bool:
        description = stage.description
        is_last = description.end_layer == description.num_layers
        is_compatible = self.llguidance in ("", description.llguidance)
        return (not is_last or is_compatible) and not self.image_objection(stage)

    def image_objection(self, stage: Stage) -> str:
        """Return why a stage cannot compute the images, to follow the words "the peer", or "" if it can."""
        if self.images is None:
            return ""
        support = image_support_from_wire(stage.description)
        if support is None:
            return f"takes no images with layers {stage.span.start}:{stage.span.stop}; leave out --layers there"
        if (support.width, support.has_grid) != (self.images.width, self.images.has_grid):
            return "takes other images than this projector makes; name the model's own with --mmproj"
        if (most := support.max_non_causal_rows) < self.images.max_non_causal_rows:
            return f"takes images of at most {most} tokens; lower --image-max-tokens, or use the model's own projector"
        return ""

    def offer(self, stage: Stage) -> Offer:
        return replace(stage.offer_for(self.decoding), is_taken=stage.name in self.serving)

    def strikes_among(self, stages: Collection[Stage]) -> dict[tuple[Stage, ...], int]:
        by_name: dict[object, Stage] = {stage.name: stage for stage in stages}
        strikes = (*self.strikes, *(((name,), 1) for name in self.failed))
        return {tuple(map(by_name.__getitem__, route)): weight for route, weight in strikes if by_name.keys() >= set(route)}


ANY = RouteConstraints()


def one_per_peer(answers: Mapping[Contact, Stage | Failure]) -> dict[Contact, Stage | Failure]:
    """Keep one probe result per peer, from its address with the lowest round-trip time.

    A failed probe of a bare address is dropped if identified peers are known at that address. So are peers that only relay.
    """
    identified = {contact.address for contact, answer in answers.items() if contact.peer or isinstance(answer, Stage)}
    found: dict[PeerName, tuple[Contact, Stage | Failure]] = {}
    for contact, answer in answers.items():
        if isinstance(answer, Stage):
            before = found.get(answer.name)
            if before is None or not isinstance(before[1], Stage) or answer.round_trip < before[1].round_trip:
                found[answer.name] = answer.contact, answer
        elif isinstance(answer, Refused) and answer.is_relay:
            continue
        elif contact.peer or contact.address not in identified:
            found.setdefault(contact.name, (contact, answer))
    return dict(found.values())


def select_pipeline(
    stages: Sequence[Stage], failures: Sequence[BaseException] = (), wishes: RouteConstraints = ANY
) -> tuple[Stage, ...]:
    """Select the pipeline that a new session would use. Raises NoPeers, NotCovered or Refused.

    Unresponsive peers are skipped. If the rest do not cover the model, the first of `failures` is raised as the likely cause.
    """
    offers = {stage: wishes.offer(stage) for stage in stages if wishes.allow(stage)}
    if not offers:
        raise failures[0] if failures else NoPeers("no peer has answered", "check that one is running")
    try:
        route = fastest_pipeline(offers, stages[0].description.num_layers, links_of(stages), wishes.strikes_among(offers))
    except NotCovered:
        if failures:
            raise failures[0] from None
        raise
    _require_one_dtype(route)
    return route


def failures_of(answers: Answers) -> list[BaseException]:
    """Return the errors of failed probes, except for peers whose address another peer has taken over."""
    held = {contact.address for contact, answer in answers.items() if not _is_impostor(answer)}
    return [
        answer
        for contact, answer in answers.items()
        if not isinstance(answer, Stage) and not (_is_impostor(answer) and contact.address in held)
    ]


def _is_impostor(answer: Stage | BaseException) -> bool:
    return isinstance(answer, Refused) and answer.is_impostor


def exclusion_errors(stages: Sequence[Stage], wishes: RouteConstraints) -> list[DsdError]:
    """Return an error for each stage that is excluded because it is draining, lacks a needed feature or is too small."""
    errors: list[DsdError] = [
        Refused(f"the peer at {stage.address} is being shut down", "join another", code=Code.DRAINING)
        for stage in stages
        if stage.description.draining
    ]
    errors += [_unsupported_error(stage, wishes) for stage in stages if not wishes.are_supported_by(stage)]
    return errors + [_size_error(stage) for stage in stages if not stage.can_hold(wishes.tokens)]


def _size_error(stage: Stage) -> OutOfCapacity:
    return OutOfCapacity(
        f"the peer at {stage.address} has KV cache for {stage.max_session_tokens} tokens", "give it more memory"
    )


def _unsupported_error(stage: Stage, wishes: RouteConstraints) -> Refused:
    if objection := wishes.image_objection(stage):
        return Refused(f"the peer at {stage.address} {objection}")
    theirs = f"llguidance {stage.description.llguidance}"
    return Refused(f"the peer at {stage.address} has {theirs}, this side {wishes.llguidance}", "install the same on both")


def no_pipeline_error(failure: DsdError, answers: Answers, spans: Mapping[Contact, range], num_layers: int) -> DsdError:
    """Choose the error to report when no pipeline can be formed.

    If peers that are still loading will cover the missing layers, according to their advertised `spans`, report that they are
    loading. Otherwise report the original `failure`, or the uncovered layers if that failure was about loading.
    """
    offers, loading = {}, failure
    for contact, answer in answers.items():
        if isinstance(answer, Stage):
            offers[contact] = Offer(answer.span)
        elif is_loading(answer):
            offers[contact] = Offer(spans.get(contact, range(num_layers)))  # It may not have advertised a span yet.
            loading = answer
    try:
        fastest_pipeline(offers, num_layers, Links())
    except NotCovered as gap:
        return gap if is_loading(failure) else failure
    return loading


def is_loading(error: BaseException) -> TypeGuard[Refused]:
    return isinstance(error, Refused) and error.is_loading


def cache_aware_pipeline(
    soonest: tuple[Stage, ...],
    known: Mapping[tuple[PeerName, ...], int],
    stages: Mapping[PeerName, Stage],
    seconds: Callable[[Sequence[Stage]], float],
) -> tuple[Stage, ...]:
    """Return the pipeline expected to finish the request first: `soonest`, or one of `stages` with a cached prefix.

    `known` maps pipelines to their number of cached prompt tokens, and `seconds` predicts a frame's latency through a pipeline.
    """

    def expected_seconds(pipeline: tuple[Stage, ...]) -> float:
        # A row costs at least as much as a draft: the advertised prefill rate is that of a short context.
        row_seconds = max(prefill_seconds(pipeline, 1), *(stage.node_seconds for stage in pipeline))
        cached_tokens = known.get(names_of(pipeline), 0)
        is_warm = cached_tokens - known.get(names_of(soonest), 0) >= LONG_PREFIX_TOKENS
        noise_seconds = LATENCY_NOISE_SECONDS if is_warm else 0.0
        return ROUNDS * (seconds(pipeline) - noise_seconds) - cached_tokens * row_seconds

    others = [tuple(stages[name] for name in names) for names in known if stages.keys() >= set(names)]
    if all(names_of(other) == names_of(soonest) for other in others):
        return soonest
    # The peers of a known pipeline may have moved to other layers since.
    return min([soonest, *filter(is_pipeline, others)], key=expected_seconds)


def links_of(stages: Sequence[Stage]) -> Links[Stage]:
    """Collect the round-trip times that this client measured to the stages, and those that they advertise between them."""
    stated = advertised_round_trips({stage: stage.record for stage in stages if stage.record is not None})
    own = {stage: stage.round_trip for stage in stages}
    if not all(stage.is_drawn for stage in stages):  # In a home, the difference between two probes is mostly noise.
        stated = plausible_round_trips(stated, own)
    return _with_relays(Links(own, stated, slow_links(stages)), stages)


def _with_relays(links: Links[Stage], stages: Sequence[Stage]) -> Links[Stage]:
    """Correct the hops into relayed stages. Only the sender's RTT includes the relay."""
    stated = dict(links.stated)
    for receiver in (stage for stage in stages if stage.relays):
        for sender in (stage for stage in stages if stage.span.stop == receiver.span.start):
            is_measured = (sender, receiver) in links.stated or (sender.relays and (receiver, sender) in links.stated)
            if not is_measured and receiver.record:
                stated[sender, receiver] = links.between(sender, receiver) + receiver.record.relay_round_trip
    return replace(links, stated=stated)


def _require_one_dtype(stages: Sequence[Stage]) -> None:
    dtypes = {stage.dtype: stage for stage in stages}
    if len(dtypes) > 1:
        named = ", ".join(f"{stage.address} {dtype.value}" for dtype, stage in dtypes.items())
        raise Refused(f"the stages compute in different types ({named})", "start them with one --dtype")
