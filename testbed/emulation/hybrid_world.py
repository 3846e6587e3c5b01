"""Stages of a hybrid model in virtual time. The real planner decides their passes, replays and copies."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from dsd_core.planning.memory.layout import PASS_ROWS
from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.frames import Frame
from dsd_engine.llama_cpp.ipc.cache_copies import FIRST_HOST_SEQUENCE
from dsd_engine.llama_cpp.kv_cache.branches import NewTokens
from dsd_engine.llama_cpp.kv_cache.sequences import Copy, Pass
from dsd_engine.llama_cpp.recurrent.planner import StatePlanner
from dsd_engine.llama_cpp.recurrent.states import StateTree
from testbed.emulation.gpu_profiles import HOST_BYTES_PER_SECOND, STATE_BYTES
from testbed.emulation.gpu_world import Gpus, GpuWorld, Rig, SimulatedStage

CAPACITY = 1 << 20


class HybridStage(SimulatedStage):
    """A stage whose context has so many `sequences`, each with `snapshots`."""

    def __init__(self, rig: Rig, number: int, *, sequences: int, snapshots: int) -> None:
        super().__init__(rig, number)
        self.replayed_rows = 0
        """The rows that it has computed again, or as padding."""
        self._snapshots = snapshots
        self._planner = StatePlanner(sequences, snapshots, lambda *_: True)
        self._trees: dict[GpuWorld, StateTree] = {}

    def advertise(self, costs: PipelineCosts) -> PipelineCosts:
        return replace(costs, prefers_chains=True, rollback_rows=self._snapshots)

    def _layers_ms(self, batch: Sequence[tuple[GpuWorld, Frame]]) -> float:
        arrivals = []
        for session, frame in batch:
            if session not in self._trees:
                self._trees[session] = self._planner.open(CAPACITY)
            tree, freed = self._trees[session], session.freed[self._number]
            self._planner.free(tree, freed)
            freed.clear()
            if frame.nodes:
                tree.inputs.rows.update(enumerate(np.zeros(len(frame.nodes)), tree.number))
                ids, parents = [row.id for row in frame.nodes], [row.parent for row in frame.nodes]
                arrivals.append(NewTokens(tree, ids, parents, (), frame.keep, wants_verdicts=True))
        passes = list(map(self._pass_ms, self._planner.plan(arrivals, rows=PASS_ROWS, asked=PASS_ROWS)))
        return sum(passes) + (len(passes) - 1) * self._rig.gpus.host.around_pass

    def _pass_ms(self, planned: Pass) -> float:
        """Charge as testbed/emulation/device_time.c does. Only a pass that copies no state can keep its graph."""
        sequences, rows = {row.sequences[0] for row in planned.rows}, len(planned.rows)
        self.replayed_rows += sum(row.index is None for row in planned.rows)
        copies = [(each.source, each.target) for each in planned.operations if isinstance(each, Copy)]
        transfers = sum((source < FIRST_HOST_SEQUENCE) != (target < FIRST_HOST_SEQUENCE) for source, target in copies)
        states = len(sequences) * (1 + min(rows // len(sequences), self._snapshots + 1)) - 2
        seconds = STATE_BYTES * (2 * states / self._rig.gpus.profile.bytes_per_second + transfers / HOST_BYTES_PER_SECOND)
        return self.model.next_pass_ms(rows, object() if copies else sequences) + 1000 * self._share * seconds


def hybrid_rig(gpus: Gpus, sequences: int, snapshots: int) -> Rig:
    rig = Rig(gpus, partial(HybridStage, sequences=sequences, snapshots=snapshots))
    rig.drafter.is_hybrid = True
    return rig
