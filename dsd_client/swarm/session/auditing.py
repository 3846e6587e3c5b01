"""Spot-check one pipeline's output on another, in the background. The policy is in speculation/audit*.py.

The client prefers auditors that are as precise as the audited pipeline. After a mismatch, it checks every answer of the peers
involved until they have passed their probation, or it exits.

A new stage whose audit is cut short by the client's exit gets only random audits for the rest of the day. With images, or
without a prefix cache, an audit skips the conversation's earlier answers. An audit can evict cached prefixes, so a long default
audit waits until the client's own have been idle for 30 minutes.
"""

import asyncio
import logging
import random
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from weakref import WeakValueDictionary

from dsd_client.swarm.conversation_options import ChatKey
from dsd_client.swarm.failover.timers import CAPACITY_RETRY_SECONDS
from dsd_client.swarm.peers.disputes import Disputes
from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.session.audit_arbiter import Arbiter
from dsd_client.swarm.session.audit_checker import ClaimChecker, FindPipeline
from dsd_client.swarm.session.audit_claim import AuditedChat, Claim, Pipeline, caches_prefixes, stages_outside
from dsd_client.swarm.session.audited_stages import AuditedStages
from dsd_client.swarm.session.prefix_index import PREFIX_TTL_SECONDS
from dsd_core.errors import DsdError, OutOfCapacity
from dsd_core.membership.ids import PeerId
from dsd_core.network.banned_peers import BannedPeers, StruckPeers
from dsd_core.speculation.audit import FLOOR, AuditBook, Severity, blocks_of, near_cuts, positions_of
from dsd_core.speculation.audit_budget import Backlog, Backlogs
from dsd_core.speculation.prefix import as_array
from dsd_core.system.tasks import first_of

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
GRACE_SECONDS = 2.0
"""Seconds that a closing client waits for pending audits. It is short so that commands exit promptly."""
FIRST_GRACE_SECONDS = 15.0
"""Seconds that it waits for a new stage's audit, which each command of a script would otherwise begin again in vain."""

_RANDOM = random.SystemRandom()
"""The random source that selects what to audit. Peers must not be able to predict it."""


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

        `exclusion_of` says why stages may no longer be used, such as a ban or a revocation during a long audit. With `audited`,
        the first answer from any other stage is always audited.
        """
        self.book: AuditBook[PeerId] = AuditBook(floor or FLOOR)
        self.blocks_heard = 0
        self.blocks_checked = 0
        self.blocks_passed = 0
        self._checks = ClaimChecker(find_pipeline, arithmetic, self._must_share_prefix)
        self.arbiter = Arbiter(self._checks, self.book, banned, struck, disputes)
        self._exclusion_of = exclusion_of
        self._audited = audited
        self._has_budget = floor is None
        self._backlogs: Backlogs[Claim] = Backlogs(PREFIX_TTL_SECONDS)
        self._claims: asyncio.Queue[_Audit] = asyncio.Queue(MAX_QUEUED_AUDITS)
        self._postponed: deque[_Audit] = deque(maxlen=MAX_QUEUED_AUDITS)
        self._first_audits: dict[_Audit, Pipeline] = {}
        """The queued or running audits of new stages, each with the pipeline that it checks."""
        self._chats = WeakValueDictionary[str, AuditedChat]()

    def chat_of(self, key: ChatKey) -> AuditedChat:
        return self._chats.setdefault(key.name, AuditedChat())

    def forget_chats(self, names: Iterable[str]) -> None:
        """Send the text of the chats with these `ChatKey.name`s to no node again. Their disputes stay open."""
        for name in names:
            if chat := self._chats.pop(name, None):
                chat.is_deleted = True
        self.arbiter.evidence = {dispute: claim for dispute, claim in self.arbiter.evidence.items() if not claim.is_deleted}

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
        recheck_rows = rechecks * (len(claim.tokens) if caches_prefixes(claim.pipeline, claim) else claim.length)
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
        if not blocks or self.arbiter.dispute_in(claim.pipeline):
            return
        if checker := await self._checks.other_pipeline(claim.pipeline, claim):
            await self._check(claim, blocks, checker)

    async def _audit_answers(self, audit: _Audit) -> None:
        """Check whole answers, each from the prefix that the one before has cached. Raises OutOfCapacity to be postponed."""
        claims, latest = audit.claims, audit.claims[-1]
        self._checks.cache_misses = 0
        checker = await self._checks.other_pipeline(latest.pipeline, latest)
        checked = stages_outside(latest.pipeline, checker) if checker else ()
        if audit.is_for_new_stage and self._audited and not self._audited.has_new(checked):
            return
        while checker and claims and not self._exclusion_of([*latest.pipeline, *checker]):
            if time.monotonic() < audit.due_at and any(self._is_crowded(stage, latest) for stage in checker):
                raise OutOfCapacity("it would evict a running conversation", retry_after=CAPACITY_RETRY_SECONDS)
            # Only the first answer should miss the prefix cache. Without one, each would cost its whole context.
            is_cheap = caches_prefixes(checker, latest) and self._checks.cache_misses <= 1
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

    def _must_share_prefix(self, stage: Stage, claim: Claim) -> bool:
        return not self._has_budget and self._is_crowded(stage, claim)

    async def _check(self, claim: Claim, blocks: Sequence[int], checker: Pipeline) -> None:
        self.arbiter.restore_strikes(claim.peers)
        said = list(claim.choices)
        offsets = [said[position] for position in positions_of(blocks, len(said))]
        self.blocks_checked += len(blocks)
        found = await self._checks.compare(claim, offsets, checker)
        if found is Severity.TIE:
            self.book.passed(claim.peers, len(blocks))
            self.blocks_passed += len(blocks)
            if self._audited:  # A stage that is in both pipelines has only agreed with itself.
                await self._audited.add(stages_outside(claim.pipeline, checker))
        else:
            await self.arbiter.settle(claim, offsets, checker, found)
