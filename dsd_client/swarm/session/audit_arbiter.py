"""Decides who is wrong after an audit's mismatch, and records strikes and bans.

The contradicted nodes get a report without any text. A mismatch that no third pipeline decides becomes a dispute
(`peers/disputes.py`).
"""

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from dsd_client.swarm.failover.timers import SIDE_CALL_SECONDS
from dsd_client.swarm.peers.disputes import Dispute, Disputes
from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.session.audit_checker import ClaimChecker
from dsd_client.swarm.session.audit_claim import Claim, Pipeline, describe_route, peers_of, shared_stages, stages_outside
from dsd_core.errors import DsdError, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.network.banned_peers import BannedPeers, StruckPeers
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.speculation.audit import AuditBook, Severity
from dsd_core.wire.v1 import peer_pb2

log = logging.getLogger(__name__)

MAX_JUDGES = 2
"""The third pipelines that are consulted. The first shows which side to avoid, and the second avoids it if any can."""


class Arbiter:
    """Keeps the peers' standing in `book`. Without `disputes`, an unsettled audit excludes nobody."""

    def __init__(
        self, checks: ClaimChecker, book: AuditBook[PeerId], banned: BannedPeers, struck: StruckPeers, disputes: Disputes | None
    ) -> None:
        self.checks = checks
        self.book = book
        self._banned = banned
        self._struck = struck
        self._disputes = disputes
        self.new_disputes: asyncio.Queue[Dispute] = asyncio.Queue()
        """The open disputes that nobody pursues yet. A peer is the suspect of one at most, which bounds them."""
        self.evidence: dict[Dispute, Claim] = {}
        """The claims that the open disputes of this run are about."""
        for dispute in disputes.open if disputes else ():
            self.book.disputed(dispute.claimant, dispute.checker)
            self.new_disputes.put_nowait(dispute)

    def report_invalid_verdict(self, peer: PeerId, at: str) -> None:
        """Record a strike against a peer that sent an impossible verdict, and ban it if the audit policy says so."""
        log.warning("%s sent an impossible verdict: %s", peer, at)
        self.strike(peer, at)

    def strike(self, peer: PeerId, why: str) -> None:
        """Record a strike, and ban the peer if the audit policy says so."""
        self.restore_strikes([peer])
        banned = self.book.caught(peer)
        try:
            self._struck.strike(peer, why)
            if banned:
                self._banned.ban(peer, why)
        except UsageError as error:
            log.warning("cannot save the strike: %s", error)

    def restore_strikes(self, peers: Iterable[PeerId]) -> None:
        """Load the saved strikes, which other clients on this machine may have added to."""
        for peer in peers:
            self.book.restore(peer, strikes=self._struck.count(peer))

    def dispute_in(self, pipeline: Pipeline) -> Dispute | None:
        """Return an open dispute that has a suspect in `pipeline`."""
        return next(filter(None, map(self._disputes.involving, peers_of(pipeline))), None) if self._disputes else None

    async def settle(self, claim: Claim, offsets: Sequence[int], checker: Pipeline, found: Severity) -> None:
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
        sides = stages_outside(claim.pipeline, checker), stages_outside(checker, claim.pipeline)
        await asyncio.gather(*(report_audit(side, is_outvoted=False) for side in sides))

    async def _consult_judge(self, claim: Claim, offsets: Sequence[int], checker: Pipeline, found: Severity) -> Pipeline | str:
        """Penalise the pipeline that a third contradicts, and return its suspects. Or return why no third can decide.

        A judge that shares a suspect with the side that it agrees with may only repeat that stage's error. Another is then
        sought without that side's suspects.
        """
        shunned: Pipeline = ()
        for _ in range(MAX_JUDGES):
            judge = await self.checks.other_pipeline([*claim.pipeline, *checker], claim, shunned)
            if judge is None:
                break
            by_judge = await self.checks.compare(claim, offsets, judge)
            wrong, right = (claim.pipeline, checker) if by_judge > Severity.TIE else (checker, claim.pipeline)
            shunned = stages_outside(right, wrong)
            if shared_stages(judge, shunned):
                continue
            if by_judge > Severity.TIE:
                found = min(found, by_judge)
            # The judge's agreement speaks against the checker only if that is off by more than the judge's own rounding.
            elif self.checks.tolerance(claim, judge) > self.checks.tolerance(claim, checker):
                found = await self.checks.compare(claim, offsets, checker, judge)
            if found is Severity.TIE:
                return f"{describe_route(judge)} computes too imprecisely to decide"
            self._penalize(peers_of(wrong), [right, judge], found)
            return stages_outside(wrong, [*right, *judge])
        return "there is no third pipeline to decide"

    def _open_dispute(self, claim: Claim, offsets: Sequence[int], checker: Pipeline, why: str) -> None:
        self.book.disputed(claim.peers, peers_of(checker))
        outcome = "no request uses them until that is settled" if self._disputes else "they serve on, since --trust names them"
        log.warning("%s and %s disagree, and %s; %s", describe_route(claim.pipeline), describe_route(checker), why, outcome)
        if self._disputes is None:
            return
        differing = [*stages_outside(claim.pipeline, checker), *stages_outside(checker, claim.pipeline)]
        suspects = {stage.peer: str(stage.address) for stage in differing}
        tolerance = self.checks.greedy_tolerance(claim.pipeline, checker)
        dispute = Dispute(self._disputes.model, claim.peers, peers_of(checker), suspects, tolerance)
        self._disputes.add(dispute)
        if not claim.is_deleted:
            # A retrial must not find a damaged stage's KV cache again.
            self.evidence[dispute] = replace(claim, choices={offset: claim.choices[offset] for offset in offsets}, kept=None)
        self.new_disputes.put_nowait(dispute)

    def _penalize(self, wrong: Sequence[PeerId], right: Sequence[Pipeline], found: Severity) -> None:
        believed = " and ".join(map(describe_route, right))
        before = {peer: self.book.standing(peer).strikes for peer in wrong}
        banned = self.book.settled(wrong, [peers_of(pipeline) for pipeline in right], found)
        for peer in wrong:
            if self.book.standing(peer).strikes > before[peer]:
                self._struck.strike(peer, f"{found.name.lower()}: {believed} agree otherwise")
        for peer in banned:
            log.warning("%s sent false verdicts and is banned; %s both contradict it", peer, believed)
            self._banned.ban(peer, f"false answers ({found.name.lower()}); {believed} agree otherwise")


async def report_audit(suspects: Sequence[Stage], *, is_outvoted: bool, seconds: float = SIDE_CALL_SECONDS) -> None:
    """Report to the suspects of one pipeline, without any text. Log each that admits damage within `seconds`."""
    request = peer_pb2.ReportAuditRequest(is_outvoted=is_outvoted, suspects=len(suspects))

    async def tell(stage: Stage) -> None:
        with suppress(DsdError), stage.channel as channel, errors_of(f"the peer at {stage.address}"):
            response = await peer_stub(channel).ReportAudit(request, timeout=seconds)
            if response.is_damaged:
                log.warning("the node at %s has found its weights damaged, and repairs them or leaves", stage.address)

    await asyncio.gather(*map(tell, suspects))
