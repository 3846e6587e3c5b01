"""Spot-check one pipeline's output on another, in the background. The policy is in speculation/sampling/audit*.py.

The client prefers auditors that are as precise as the audited pipeline. After a mismatch, it checks every answer of the peers
involved until they have passed their probation, or it exits. The contradicted nodes get a report without any text. A mismatch
that no third pipeline decides becomes a dispute (`peers/disputes.py`).

A new stage whose audit is cut short by the client's exit gets only random audits for the rest of the day. With images, or
without a prefix cache, an audit skips the conversation's earlier answers. An audit can evict cached prefixes, so a long default
audit waits until the client's own have been idle for 30 minutes.
"""

import asyncio
import hashlib
import logging
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from weakref import WeakValueDictionary

import numpy as np

from dsd_client.swarm.conversation_options import ChatKey
from dsd_client.swarm.failover.timers import CAPACITY_RETRY_SECONDS
from dsd_client.swarm.peers.disputes import Dispute, Disputes
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints
from dsd_client.swarm.peers.stage import Stage, coarsest_dtype, names_of
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.transfer import coarsest_possible
from dsd_client.swarm.session.audit_lane import AuditLane
from dsd_client.swarm.session.audit_reports import report_audit
from dsd_client.swarm.session.audited_stages import AuditedStages
from dsd_client.swarm.session.image_frames import NO_IMAGES, SessionImages
from dsd_client.swarm.session.lane_link import LaneLink, PrefixCaching
from dsd_client.swarm.session.prefix_index import PREFIX_TTL_SECONDS, PrefixIndex
from dsd_core.errors import DsdError, OutOfCapacity, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.network.banned_peers import BannedPeers, StruckPeers
from dsd_core.speculation.audit import (
    FLOOR,
    AuditBook,
    Severity,
    blocks_of,
    edge_arithmetic,
    near_cuts,
    positions_of,
    severity,
    severity_at_edge,
    tolerance_nats,
)
from dsd_core.speculation.audit_budget import Backlog, Backlogs, Tokens
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import LaneId, TokenId
from dsd_core.speculation.prefix import as_array
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.system.tasks import first_of
from dsd_core.wire.codec import JUDGED_TOP_COUNT
from dsd_core.wire.hidden import DType
from dsd_engine.model.shape import ModelShape

log = logging.getLogger(__name__)

MAX_QUEUED_AUDITS = 8
"""The maximum number of queued audits, and of postponed ones, so that auditing never blocks generation.

Beyond it the oldest is dropped. If the newest were, a node that sees a long audit would know that its next answer is safe.
"""
LONG_CONTEXT_TOKENS = 2048
"""The length from which a conversation is protected from audits of that length. A shorter one is soon prefilled again."""
GROWTH_FACTOR = 1.25
"""The growth of conversations during an audit for which it leaves KV capacity."""
MAX_POSTPONED_SECONDS = 6 * 3600.0
"""The time after which an audit runs like any other request. Otherwise a client that is never idle would never audit."""
MAX_JUDGES = 2
"""The third pipelines that are consulted. The first shows which side to avoid, and the second avoids it if any can."""
GRACE_SECONDS = 2.0
"""Seconds that a closing client waits for pending audits. It is short so that commands exit promptly."""
FIRST_GRACE_SECONDS = 15.0
"""Seconds that a closing client waits for the audit of a new stage.

If that were cut short too, each command of a script would begin it again, in vain.
"""

_RANDOM = random.SystemRandom()
"""The random source that selects what to audit. Peers must not be able to predict it."""

Pipeline = Sequence[Stage]
FindPipeline = Callable[[Pipeline, RouteConstraints], Awaitable[Pipeline]]
"""A function that finds a pipeline that meets the constraints, avoiding the given stages where possible."""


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
        return _peers(self.pipeline)

    @property
    def length(self) -> int:
        return len(self.prompt) + len(self.tokens)

    @property
    def constraints(self) -> RouteConstraints:
        """The requirements for a pipeline that checks this claim."""
        return replace(RouteConstraints.of(self.rule, self.images.needs), tokens=self.length - 1)

    def choice(self, offset: int) -> TokenId:
        return TokenId(self.choices[offset])


@dataclass(frozen=True, slots=True, eq=False)
class _Audit:
    claims: deque[Claim]
    """The unchecked answers of one pipeline in one conversation, oldest first."""
    due_at: float
    """The time from which it is no longer postponed."""
    is_for_new_stage: bool = False
    """Whether it was not drawn, and so is worth its cost only if it can check a stage that has never passed one."""


class Auditor:
    """Audits submitted claims while `run` is active, and records bans of dishonest peers in `banned`."""

    def __init__(
        self,
        find_pipeline: FindPipeline,
        banned: BannedPeers,
        struck: StruckPeers,
        *,
        floor: float | None,
        arithmetic: str = "",
        exclusion_of: Callable[[Pipeline], DsdError | None] = lambda _: None,
        audited: AuditedStages | None = None,
        disputes: Disputes | None = None,
    ) -> None:
        """Create an auditor that checks the share `floor` of the blocks, or with None spends a share of the work.

        `arithmetic` names the stages' numeric precision if their dtype does not determine it. `exclusion_of` says why
        stages may no longer be used, such as a ban or a revocation during a long audit. With `audited`, the first
        answer from any other stage is always audited. Without `disputes`, an unsettled audit excludes nobody.
        """
        self.book: AuditBook[PeerId] = AuditBook(floor or FLOOR)
        self.blocks_heard = 0
        self.blocks_checked = 0
        self.blocks_passed = 0
        self._find_pipeline = find_pipeline
        self._exclusion_of = exclusion_of
        self._audited = audited
        self._banned = banned
        self._struck = struck
        self._arithmetic = arithmetic
        self._has_budget = floor is None
        self._cache_misses = 0
        """The sessions of the present audit that found nothing in the prefix cache."""
        self._backlogs: Backlogs[Claim] = Backlogs(PREFIX_TTL_SECONDS)
        self._claims: asyncio.Queue[_Audit] = asyncio.Queue(MAX_QUEUED_AUDITS)
        self._postponed: deque[_Audit] = deque(maxlen=MAX_QUEUED_AUDITS)
        self._first_audits: dict[_Audit, Pipeline] = {}
        """The queued or running audits of new stages, each with the pipeline that it checks."""
        self._chats = WeakValueDictionary[str, AuditedChat]()
        self._disputes = disputes
        self.new_disputes: asyncio.Queue[Dispute] = asyncio.Queue()
        """The open disputes that nobody pursues yet. A peer is the suspect of one at most, which bounds them."""
        self.evidence: dict[Dispute, Claim] = {}
        """The claims that the open disputes of this run are about."""
        for dispute in disputes.open if disputes else ():
            self.book.disputed(dispute.claimant, dispute.checker)
            self.new_disputes.put_nowait(dispute)

    def chat_of(self, key: ChatKey) -> AuditedChat:
        return self._chats.setdefault(key.name, AuditedChat())

    def forget_chats(self, names: Iterable[str]) -> None:
        """Send the text of the chats with these `ChatKey.name`s to no node again. Their disputes stay open."""
        for name in names:
            if chat := self._chats.pop(name, None):
                chat.is_deleted = True
        self.evidence = {dispute: claim for dispute, claim in self.evidence.items() if not claim.is_deleted}

    def submit_claim(self, claim: Claim) -> None:
        """Record a finished answer, and queue an audit if one is drawn. This never blocks."""
        if not claim.choices:
            return
        self.blocks_heard += blocks_of(len(claim.choices))
        now, prompt = time.monotonic(), as_array(claim.prompt)
        backlog = Backlog[Claim]()
        if claim.kept is not None:
            backlog = self._backlogs.of(claim.peers, claim.kept.tag(claim.peers[0]), prompt, now)
        # A doubt near a top-k, top-p or min-p cutoff takes two more sessions.
        rechecks = len(near_cuts(claim.rule.params) or ())
        recheck_rows = rechecks * (len(claim.tokens) if _caches(claim.pipeline, claim) else claim.length)
        backlog.add(replace(claim, prompt=()), prompt, claim.tokens, recheck_rows)
        is_first = False
        if self._has_budget and self._audited and self._audited.is_due(claim.pipeline, now):
            is_first = True
            self._audited.note_attempt(claim.pipeline, now)
        is_certain = not self._has_budget or self.book.suspects(claim.peers)
        if is_certain or _RANDOM.random() < backlog.probability(claim.cached_tokens):
            claims = deque(replace(each, prompt=tokens) for each, tokens in backlog.take())
            self._enqueue(_Audit(claims, now + MAX_POSTPONED_SECONDS if self._has_budget else now), is_first=is_first)
            return
        if claim.images:
            backlog.take()  # Their embeddings are too large to hold for a later draw.
        if is_first:
            audit = _Audit(deque([replace(claim, prompt=prompt)]), now + MAX_POSTPONED_SECONDS, is_for_new_stage=True)
            self._enqueue(audit, is_first=True)

    def _enqueue(self, audit: _Audit, *, is_first: bool) -> None:
        if self._claims.full():
            self._end(self._claims.get_nowait())
        self._claims.put_nowait(audit)
        if is_first:
            self._first_audits[audit] = audit.claims[-1].pipeline

    def _end(self, audit: _Audit) -> None:
        self._first_audits.pop(audit, None)
        self._claims.task_done()

    def report_invalid_verdict(self, peer: PeerId, at: str) -> None:
        """Record a strike against a peer that sent an impossible verdict, and ban it if the audit policy says so."""
        log.warning("%s sent an impossible verdict: %s", peer, at)
        self.strike(peer, at)

    def strike(self, peer: PeerId, why: str) -> None:
        """Record a strike, and ban the peer if the audit policy says so."""
        self.book.restore(peer, strikes=self._struck.count(peer))
        banned = self.book.caught(peer)
        try:
            self._struck.strike(peer, why)
            if banned:
                self._banned.ban(peer, why)
        except UsageError as error:
            log.warning("cannot save the strike: %s", error)

    def dispute_in(self, pipeline: Pipeline) -> Dispute | None:
        """Return an open dispute that has a suspect in `pipeline`."""
        return next(filter(None, map(self._disputes.involving, _peers(pipeline))), None) if self._disputes else None

    async def run(self) -> None:
        """Audit queued claims one at a time until cancelled."""
        await first_of(self._run_queued(), self._retry_postponed())

    async def _run_queued(self) -> None:
        while True:
            audit = await self._claims.get()
            try:
                await (self._audit_answers(audit) if self._has_budget else self._audit_sample(audit.claims[0]))
            except (DsdError, TimeoutError) as error:
                if isinstance(error, OutOfCapacity) and error.retry_after is not None and time.monotonic() < audit.due_at:
                    log.debug("an audit was postponed: %s", error)
                    self._postponed.append(audit)
                    if self._audited:  # Later turns would otherwise displace it.
                        self._audited.note_attempt(audit.claims[-1].pipeline, time.monotonic())
                else:
                    log.debug("an audit was abandoned: %s", str(error) or "it took too long")
            finally:
                self._end(audit)

    async def _retry_postponed(self) -> None:
        while True:
            await asyncio.sleep(CAPACITY_RETRY_SECONDS)
            self._backlogs.expire(time.monotonic())
            while self._postponed and not self._claims.full():
                self._claims.put_nowait(self._postponed.popleft())

    async def finish(self) -> None:
        """Wait up to `GRACE_SECONDS` for the queued audits, or `FIRST_GRACE_SECONDS` if one is for a new stage."""
        if await self._are_done_within(GRACE_SECONDS):
            return
        if self._audited and self._first_audits:
            log.info("auditing the first answer from a new node, for up to %.0f s", FIRST_GRACE_SECONDS)
            if await self._are_done_within(FIRST_GRACE_SECONDS - GRACE_SECONDS):
                return
            await self._audited.put_off([stage for pipeline in self._first_audits.values() for stage in pipeline])
        log.info("closed before an audit finished")

    async def _are_done_within(self, seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds):
                await self._claims.join()
        except TimeoutError:
            return False
        return True

    async def _audit_sample(self, claim: Claim) -> None:
        """Check the blocks of one answer that an explicit rate selects."""
        blocks = self.book.sample(claim.peers, [_RANDOM.random() for _ in range(blocks_of(len(claim.choices)))])
        if blocks and not self.dispute_in(claim.pipeline) and (checker := await self._other_pipeline(claim.pipeline, claim)):
            await self._check(claim, blocks, checker)

    async def _audit_answers(self, audit: _Audit) -> None:
        """Check whole answers, each from the prefix that the one before has cached. Raises OutOfCapacity to be postponed."""
        claims, latest = audit.claims, audit.claims[-1]
        self._cache_misses = 0
        checker = await self._other_pipeline(latest.pipeline, latest)
        checked = _unheard(latest.pipeline, checker) if checker else ()
        if audit.is_for_new_stage and self._audited and not self._audited.has_new(checked):
            return
        while checker and claims and not self._exclusion_of([*latest.pipeline, *checker]):
            if time.monotonic() < audit.due_at and any(self._is_crowded(stage, latest) for stage in checker):
                raise OutOfCapacity("it would evict a running conversation", retry_after=CAPACITY_RETRY_SECONDS)
            # Only the first answer should miss the prefix cache. Without one, each would cost its whole context.
            is_cheap = _caches(checker, latest) and self._cache_misses <= 1
            is_wanted = len(claims) == 1 or (is_cheap and all(map(claims[0].constraints.allow, checker)))
            if is_wanted and not claims[0].is_deleted:
                await self._check(claims[0], range(blocks_of(len(claims[0].choices))), checker)
            claims.popleft()

    def _is_crowded(self, stage: Stage, claim: Claim) -> bool:
        """Return whether a stage lacks the KV capacity to audit `claim` beside this client's long conversations."""
        if claim.length < LONG_CONTEXT_TOKENS:
            return False
        held = sum(length for length in self._backlogs.lengths_on(stage.peer) if length >= LONG_CONTEXT_TOKENS)
        return held > 0 and not stage.can_hold(claim.length + int(GROWTH_FACTOR * held))

    async def _check(self, claim: Claim, blocks: Sequence[int], checker: Pipeline) -> None:
        for peer in claim.peers:
            self.book.restore(peer, strikes=self._struck.count(peer))
        said = list(claim.choices)
        offsets = [said[position] for position in positions_of(blocks, len(said))]
        self.blocks_checked += len(blocks)
        found = await self.compare(claim, offsets, checker)
        if found is Severity.TIE:
            self.book.passed(claim.peers, len(blocks))
            self.blocks_passed += len(blocks)
            if self._audited:  # A stage that is in both pipelines has only agreed with itself.
                await self._audited.add(_unheard(claim.pipeline, checker))
        else:
            await self._settle(claim, offsets, checker, found)

    async def _settle(self, claim: Claim, offsets: Sequence[int], checker: Pipeline, found: Severity) -> None:
        """Resolve a disagreement between two pipelines by consulting a third, or else open a dispute."""
        try:
            outcome = await self._consult_judge(claim, offsets, checker, found)
        except (DsdError, TimeoutError) as error:
            outcome = f"no third pipeline could decide ({str(error) or 'it took too long'})"
        except asyncio.CancelledError:
            self._open_dispute(claim, offsets, checker, "the client closed before a third pipeline had decided")
            raise
        if not isinstance(outcome, str):
            return await report_audit(outcome, is_outvoted=True)
        self._open_dispute(claim, offsets, checker, outcome)
        report = partial(report_audit, is_outvoted=False)
        await asyncio.gather(report(_unheard(claim.pipeline, checker)), report(_unheard(checker, claim.pipeline)))

    async def _consult_judge(self, claim: Claim, offsets: Sequence[int], checker: Pipeline, found: Severity) -> Pipeline | str:
        """Penalise the pipeline that a third contradicts, and return its suspects. Or return why no third can decide.

        A judge that shares a suspect with the side that it agrees with may only repeat that stage's error. Another is then
        sought without that side's suspects.
        """
        shunned: Pipeline = ()
        for _ in range(MAX_JUDGES):
            judge = await self._other_pipeline([*claim.pipeline, *checker], claim, shunned)
            if judge is None:
                break
            by_judge = await self.compare(claim, offsets, judge)
            wrong, right = (claim.pipeline, checker) if by_judge > Severity.TIE else (checker, claim.pipeline)
            shunned = _unheard(right, wrong)
            if _shared(judge, shunned):
                continue
            if by_judge > Severity.TIE:
                found = min(found, by_judge)
            # The judge's agreement speaks against the checker only if that is off by more than the judge's own rounding.
            elif self._tolerance(claim, judge) > self._tolerance(claim, checker):
                found = await self.compare(claim, offsets, checker, judge)
            if found is Severity.TIE:
                return f"{_named(judge)} computes too imprecisely to decide"
            self._penalize(_peers(wrong), [_peers(right), _peers(judge)], found, f"{_named(right)} and {_named(judge)}")
            return _unheard(wrong, [*right, *judge])
        return "there is no third pipeline to decide"

    def _open_dispute(self, claim: Claim, offsets: Sequence[int], checker: Pipeline, why: str) -> None:
        self.book.disputed(claim.peers, _peers(checker))
        outcome = "no request uses them until that is settled" if self._disputes else "they serve on, since --trust names them"
        log.warning("%s and %s disagree, and %s; %s", _named(claim.pipeline), _named(checker), why, outcome)
        if self._disputes is None:
            return
        differing = [*_unheard(claim.pipeline, checker), *_unheard(checker, claim.pipeline)]
        suspects = {stage.peer: str(stage.address) for stage in differing}
        tolerance = self.greedy_tolerance(claim.pipeline, checker)
        dispute = Dispute(self._disputes.model, claim.peers, _peers(checker), suspects, tolerance)
        self._disputes.add(dispute)
        if not claim.is_deleted:
            # A retrial must not find a damaged stage's KV cache again.
            self.evidence[dispute] = replace(claim, choices={offset: claim.choices[offset] for offset in offsets}, kept=None)
        self.new_disputes.put_nowait(dispute)

    def _penalize(
        self, wrong: Sequence[PeerId], right: Sequence[Sequence[PeerId]], found: Severity, believed: str
    ) -> None:
        before = {peer: self.book.standing(peer).strikes for peer in wrong}
        banned = self.book.settled(wrong, right, found)
        for peer in wrong:
            if self.book.standing(peer).strikes > before[peer]:
                self._struck.strike(peer, f"{found.name.lower()}: {believed} agree otherwise")
        for peer in banned:
            log.warning("%s sent false verdicts and is banned; %s both contradict it", peer, believed)
            self._banned.ban(peer, f"false answers ({found.name.lower()}); {believed} agree otherwise")

    async def _other_pipeline(self, heard: Pipeline, claim: Claim, shunned: Pipeline = ()) -> Pipeline | None:
        """Return a pipeline with at least one peer that is not in `heard`, or None if there is none.

        One that is as precise as the claim goes first, unless it shares more stages with `heard`, which could spoil the audit.
        The stages in `shunned` are the last resort.
        """
        required = replace(claim.constraints, failed=frozenset(names_of(shunned)))
        fastest = await self._find_pipeline(heard, required)
        if not _unheard(fastest, heard):
            return None
        if self._tolerance(claim, fastest) <= self._tolerance(claim):
            return fastest
        try:
            other = await self._find_pipeline(heard, self._more_precise(claim, _unheard(fastest, heard)))
        except DsdError:
            return fastest
        is_as_independent = all(_shared(other, each) <= _shared(fastest, each) for each in (heard, shunned))
        is_more_precise = self._tolerance(claim, other) < self._tolerance(claim, fastest)
        return other if _unheard(other, heard) and is_as_independent and is_more_precise else fastest

    def _more_precise(self, claim: Claim, stages: Pipeline) -> RouteConstraints:
        """Return the constraints for an auditor without what makes `stages` less precise than the claim."""
        is_fp32 = not self._arithmetic and coarsest_dtype(claim.pipeline) is DType.FLOAT32
        if is_fp32 and coarsest_dtype(stages) is not DType.FLOAT32:
            return replace(claim.constraints, computes_in_fp32=True)
        return replace(claim.constraints, computes_in_fp32=is_fp32, failed=frozenset(names_of(stages)))  # They compress.

    async def recomputed(self, claim: Claim) -> Claim:
        """Return the claim with the choices that its pipeline makes now."""
        verdicts = await self._verdicts(claim, list(claim.choices), claim.pipeline, claim.rule.params)
        return replace(claim, choices={offset: verdict.choice for offset, verdict in verdicts.items()})

    async def compare(self, claim: Claim, offsets: Sequence[int], checker: Pipeline, *others: Pipeline) -> Severity:
        """Recompute the completion at `offsets` on `checker`, and return the severity of the worst mismatch.

        The rounding of the claim, of the checker and of the `others` is tolerated.
        """
        tolerance = self._tolerance(claim, checker, *others)
        checks = await self._verdicts(claim, offsets, checker, claim.rule.params)
        found = {offset: severity(claim.choice(offset), check, tolerance) for offset, check in checks.items()}
        doubtful = [offset for offset, level in found.items() if level > Severity.TIE]
        pipelines = claim.pipeline, checker, *others
        arithmetic = self._arithmetic or coarsest_dtype([stage for each in pipelines for stage in each]).value
        arithmetic = edge_arithmetic(arithmetic, map(coarsest_possible, pipelines))
        cuts = near_cuts(claim.rule.params, arithmetic, tolerance)
        if doubtful and cuts is not None:
            fewer, more = [await self._verdicts(claim, doubtful, checker, cut) for cut in cuts]
            for offset in doubtful:
                found[offset] = severity_at_edge(claim.choice(offset), fewer[offset], more[offset], tolerance, arithmetic)
        return max(found.values())

    async def _verdicts(
        self, claim: Claim, offsets: Sequence[int], checker: Pipeline, params: SamplingParams
    ) -> dict[int, Verdict]:
        """Return the verdicts of `checker` at `offsets` of the completion, sampled with `params`."""
        if claim.is_deleted:
            raise DsdError("its chat has been deleted")
        rule = replace(claim.rule, params=params, top_count=JUDGED_TOP_COUNT)
        # The choice at an offset is the verdict of the preceding token.
        wanted = {len(claim.prompt) + offset - 1: offset for offset in offsets}
        text = np.concatenate([claim.prompt, claim.tokens])[: max(wanted) + 1].tolist()
        keeping = self._prefix_caching(claim, checker, text[: min(wanted)])
        link = await LaneLink(LaneId(0), checker, rule, len(text), keeping=keeping, images=claim.images).opened()
        self._cache_misses += not link.held[0]
        verdicts = await AuditLane(link, text, wanted).run()
        return {wanted[position]: verdict for position, verdict in verdicts.items()}

    def _prefix_caching(self, claim: Claim, checker: Pipeline, prefix: Sequence[TokenId]) -> PrefixCaching | None:
        """Cache an audit under a tag of its own, so that it cannot take over or shorten the conversation's prefix.

        An explicit rate cannot wait for capacity. Where two copies would evict each other in every turn, it shares one.
        """
        if claim.kept is None:
            return None
        tags = {stage.peer: claim.kept.tag(stage.peer) for stage in checker}
        shared = [stage for stage in checker if stage.peer in claim.peers]
        if not self._has_budget and any(self._is_crowded(stage, claim) for stage in shared):
            return PrefixCaching(tags.__getitem__, prefix, disk_key=claim.kept.disk_key, chat_label=claim.kept.chat_label)
        audit_tags = {peer: hashlib.sha256(b"dsd-audit:" + tag).digest() for peer, tag in tags.items()}
        return PrefixCaching(audit_tags.__getitem__, prefix, chat_label=claim.kept.chat_label)

    def _tolerance(self, claim: Claim, *checkers: Pipeline) -> float:
        return self._tolerance_at(claim.rule.params, [claim.pipeline, *checkers])

    def greedy_tolerance(self, *pipelines: Pipeline) -> float:
        """Return the audit tolerance in nats between the pipelines' greedy choices."""
        return self._tolerance_at(SamplingParams(temperature=0.0), pipelines)

    def _tolerance_at(self, params: SamplingParams, pipelines: Sequence[Pipeline]) -> float:
        rounding = [self._arithmetic or coarsest_dtype(pipeline).value for pipeline in pipelines]
        return tolerance_nats(rounding, params, map(coarsest_possible, pipelines))


async def pipeline_without(swarm: Swarm, model: ModelShape, avoided: Pipeline, required: RouteConstraints) -> Pipeline:
    """Return a pipeline that meets `required`, using the stages in `avoided` only if necessary."""
    return await swarm.pipeline(model, replace(required, serving=frozenset(names_of(avoided)), is_audit=True))


def _caches(pipeline: Pipeline, claim: Claim) -> bool:
    return claim.kept is not None and all(stage.description.shares_prefixes for stage in pipeline)


def _peers(pipeline: Pipeline) -> tuple[PeerId, ...]:
    return tuple(stage.peer for stage in pipeline)


def _unheard(pipeline: Pipeline, heard: Pipeline) -> Pipeline:
    return [stage for stage in pipeline if stage.peer not in _peers(heard)]


def _shared(pipeline: Pipeline, heard: Pipeline) -> int:
    return len(pipeline) - len(_unheard(pipeline, heard))


def _named(pipeline: Pipeline) -> str:
    return " -> ".join(str(stage.address) for stage in pipeline)
