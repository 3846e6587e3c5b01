"""A far node that holds the whole model and decodes ahead, in virtual time.

The client's session and the node's `NodeDecoder` are the real ones. This module stands in for `dsd_node/stage/decode_ahead.py`.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from dsd_core.speculation.ahead.node_decoder import OWN_STAGE, NodeAction, NodeDecoder, NodeEvent, StreamVerdicts
from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.drafting.draft_cache import DraftCache
from dsd_core.speculation.drafting.guessers import Growth, WithNgrams
from dsd_core.speculation.events import Draft, Prune, Send, Tick, VerdictsArrived
from dsd_core.speculation.frames import NO_TIME, ComputeTime, Frame, Grant, Verdict
from dsd_core.speculation.ids import LaneId, TreeTokenId
from dsd_core.speculation.schedules.policy import Lookahead
from dsd_core.speculation.schedules.streaming import WarmState
from testbed.emulation.gpu_profiles import PassTimes
from testbed.emulation.gpu_world import Gpus, SimulatedDrafter
from testbed.emulation.recorded import Trace
from testbed.emulation.replay_world import GpuReplayWorld


class AheadWorld(GpuReplayWorld):
    """One recorded request to a lone stage. Its own draft model takes `node_step_ms`, and proposes the recorded candidates.

    The requests of one caller share a `node_state`. Each round costs the node the host time of a hop.
    """

    def __init__(
        self, policy: Lookahead, trace: Trace, machines: Gpus, cache: DraftCache, node_step_ms: PassTimes, node_state: WarmState
    ) -> None:
        super().__init__(policy, trace, machines, cache)
        self._advertised_costs = replace(self._advertised_costs, decodes_ahead=True, node_draft_seconds=node_step_ms[1] / 1000)
        on_node = replace(machines, profile=replace(machines.profile, drafter=node_step_ms), drafter_at=0)
        self._node_drafter = SimulatedDrafter(self.rig, on_node)
        self._node_guesser = WithNgrams(self)
        self._node_state = node_state
        self._decoder: NodeDecoder | None = None
        self._own_rows: set[TreeTokenId] = set()
        """The rows of the frames that the node has made itself."""

    def _arrive(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        """Begin, renew or end a run, as the client's frame says."""
        grant = frame.grant
        if grant is not None and grant.tokens and not frame.nodes:
            if self._decoder is not None and self._decoder.grant.after == grant.after:
                self._step_node(self._decoder, grant)
            return
        if self._decoder is not None:
            self._decoder.stop(self.now)
        self._decoder = self._new_decoder(grant) if grant is not None and grant.tokens else None
        if frame.nodes:
            super()._arrive(lane, number, frame, time)

    def _new_decoder(self, grant: Grant) -> NodeDecoder:
        costs = PipelineCosts((self.rig.stages[0].advertised,), drafter_stage=0, on_gpus=True)
        return NodeDecoder(grant, costs, self._capacity, self._node_state, has_drafter=grant.may_draft)

    def _leave(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        decoder, last = self._decoder, frame.nodes[-1].id
        if last not in self._own_rows:
            super()._leave(lane, number, frame, time)
            if decoder is not None and last == decoder.grant.after:
                self._perform(decoder, decoder.begin(self._tokens[: self._lengths[last] + 1], self.now))
        elif decoder is not None and last > decoder.grant.after:
            self._answer_own_frame(decoder, self._verdicts(lane, frame), time)

    def _answer_own_frame(self, decoder: NodeDecoder, verdicts: tuple[Verdict, ...], time: ComputeTime) -> None:
        self._lanes[OWN_STAGE][0].tree.note_verdicts(verdicts)
        arrived = VerdictsArrived(OWN_STAGE, verdicts, time)
        self._later(self.rig.jittered(self.rig.gpus.host.hop), partial(self._step_node, decoder, arrived))

    def _step_node(self, decoder: NodeDecoder, event: NodeEvent) -> None:
        if decoder is self._decoder and not decoder.has_ended:
            self._perform(decoder, decoder.step(event, self.now))

    def _perform(self, decoder: NodeDecoder, actions: Sequence[NodeAction]) -> None:
        for action in actions:
            match action:
                case Send():
                    self._own_rows.update(row.id for row in action.frame.nodes)
                    super()._arrive(OWN_STAGE, 0, action.frame, NO_TIME)
                case Prune():
                    self._lanes[OWN_STAGE][0].tree.prune(action.nodes)
                case Draft():
                    self._draft_on_node(decoder, action)
                case StreamVerdicts():
                    arrived = VerdictsArrived(OWN_STAGE, action.verdicts, NO_TIME, run=action.run)
                    self._later(self._cell.delay, partial(self._step, arrived))
        if (due := decoder.deadline) is not None:
            self._at(max(due, self.now), partial(self._wake_node, decoder, due))

    def _wake_node(self, decoder: NodeDecoder, due: float) -> None:
        if decoder.deadline == due:  # Otherwise a later step has moved the timer.
            self._step_node(decoder, Tick())

    def _draft_on_node(self, decoder: NodeDecoder, draft: Draft) -> None:
        contexts = decoder.session.tree.contexts(draft.parents, draft.group_size)
        request = Growth(self._node_guesser, contexts, draft.steps, draft.candidates, draft.least)
        self._node_drafter.submit(request, lambda seconds: self._step_node(decoder, draft.answered(request.proposals, seconds)))
