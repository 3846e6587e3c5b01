"""Refuted drafts are dropped at every stage that has not begun them."""

import pytest

from dsd_client.swarm.session.lane_link import LaneLink
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.transport import Secure
from dsd_core.speculation.events import VerdictsArrived
from dsd_core.speculation.frames import Frame, FrameRow
from dsd_core.speculation.stage_tree import StageTree
from dsd_core.system.tasks import first_of
from dsd_core.wire.v1 import stage_pb2
from tests.conftest import dial, eventually
from tests.node.conftest import GREEDY, open_raw
from tests.swarm_client import swarm_client

FRAME = Frame((FrameRow(1, 0, 5), FrameRow(2, 1, 6), FrameRow(3, 1, 7), FrameRow(4, 2, 8)), keep=1)


@pytest.mark.parametrize("early", [True, False])
def test_a_pruned_branch_is_skipped_whether_pruned_before_or_after_its_frame(early):
    tree = StageTree(8)
    tree.prune([2] if early else [])
    tree.register(FRAME)
    tree.prune([] if early else [0, 1, 2, 99])
    assert tree.place(FRAME).nodes.tolist() == [1, 3]
    tree.register(following := Frame((FrameRow(5, 3, 9),), keep=5))
    assert (tree.place(following).freed, tree.held) == ((), 3)


async def test_a_prune_overtakes_frames_queued_at_a_later_stage(four_stages, target):
    busy, events = four_stages.nodes[2], []
    async with swarm_client(four_stages.addresses, str(target), "none") as client:
        link = await LaneLink(1, await client._swarm.pipeline(client.target.shape), GREEDY, 8).opened()
        session = busy.service.sessions.running[link._session_id]

        async def refute():
            async with busy.engine.held_up():
                link.send(FRAME)
                await eventually(lambda: session.frames_here)
                link.prune([2, 4])
                await eventually(lambda: session._tree[4].pruned)
            await link.answered.wait()

        await first_of(link.serve(events.append), refute())
        assert session._tree.held == 2
        await link.close()
    [verdicts] = [event.verdicts for event in events if isinstance(event, VerdictsArrived)]
    assert [verdict.node for verdict in verdicts] == [1, 3]
    assert verdicts[1].choice == target.greedy([5, 7], 1).token_ids[0]


async def test_the_first_stage_prunes_only_rows_queued_behind_another_frame(one_stage, target):
    [node], events = one_stage.nodes, []
    async with swarm_client(one_stage.addresses, str(target), "none") as client:
        link = await LaneLink(1, await client._swarm.pipeline(client.target.shape), GREEDY, 8).opened()
        session = node.service.sessions.running[link._session_id]

        async def refute():
            async with node.engine.held_up():
                link.send(FRAME)
                await eventually(lambda: session.frames_here)
                link.prune([4])
                link.send(Frame((FrameRow(5, 3, 9), FrameRow(6, 3, 10)), keep=1))
                await eventually(lambda: 6 in session._tree)
                link.prune([6])
                await eventually(lambda: session._tree[6].pruned)
            await eventually(lambda: sum(isinstance(event, VerdictsArrived) for event in events) == 2)

        await first_of(link.serve(events.append), refute())
        await link.close()
    answered = [verdict.node for event in events if isinstance(event, VerdictsArrived) for verdict in event.verdicts]
    assert answered == [1, 2, 3, 4, 5]


async def test_a_prune_from_another_peer_is_ignored(one_stage, target):
    async with open_raw(one_stage.nodes) as session, dial(one_stage.nodes[0], Secure.from_data_dir(None)) as other:
        await stage_stub(other).StreamPrunes(iter([stage_pb2.StreamPrunesRequest(session_id=session.session_id, nodes=[1])]))
        assert await session.greedy([5], 1) == target.greedy([5], 1).token_ids
