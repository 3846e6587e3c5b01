"""Audits detect and ban a stage that returns false verdicts, and never an honest one."""

import asyncio
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from dsd_client import Origin, SamplingParams
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.session.audit_checker import ClaimChecker
from dsd_client.swarm.session.audit_claim import Claim
from dsd_client.swarm.session.auditing import Auditor
from dsd_core.address import Address
from dsd_core.errors import NotCovered, Refused, UsageError
from dsd_core.membership.ids import PeerId
from dsd_core.network.banned_peers import BannedPeers, StruckPeers
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.wire.hidden import DType
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.shape import ModelShape
from tests.conftest import CALLER, LAYERS, InProcessNode, InProcessSwarm, TinyModel
from tests.swarm_client import swarm_client

PROMPT = [5, 6, 7, 8, 9]
WHOLE = range(LAYERS)


def lie(verdict: Verdict) -> Verdict:
    """Another token, with statistics that put it ahead by more than any tolerance."""
    token = TokenId((verdict.choice + 1) % 300)
    others = tuple(candidate for candidate in verdict.top if candidate.token != token)[:-1]
    top = (Candidate(token, -0.1, verdict.top[0].score + 3), *others) if verdict.top else ()
    return replace(verdict, choice=token, top=top)


def make_liar(node: InProcessNode, lie=lie) -> None:
    deliver = node.engine._deliver

    def deliver_lies(items, found, seconds):
        for computed in found:
            computed.verdicts = tuple(map(lie, computed.verdicts))
        deliver(items, found, seconds)

    node.engine._deliver = deliver_lies


@asynccontextmanager
async def auditing(
    nodes: Sequence[InProcessNode], model: TinyModel, **options: Any
) -> AsyncIterator[tuple[SwarmClient, Auditor]]:
    async with swarm_client([node.address for node in nodes], str(model), "none", **{"audit": 0.05} | options) as client:
        assert client._shared.auditor is not None
        yield client, client._shared.auditor


async def heard(auditor: Auditor, seconds: float = 10) -> None:
    """Returns when all that was offered has been looked at."""
    async with asyncio.timeout(seconds):
        await auditor._claims.join()


async def start(swarm: InProcessSwarm, model: TinyModel, count: int) -> list[InProcessNode]:
    return [await swarm.start(model, WHOLE) for _ in range(count)]


def strikes(auditor: Auditor, nodes: Sequence[InProcessNode]) -> list[int]:
    return [auditor.book.standing(node.peer).strikes for node in nodes]


async def answer_at(
    client: SwarmClient, node: InProcessNode, nodes: Sequence[InProcessNode], prompt: Sequence[int] = PROMPT
) -> list[int]:
    """An answer of one node, however the routes are just now."""
    others = frozenset(other.peer for other in nodes if other is not node)
    swarm = client._swarm
    assert swarm is not None
    choose = swarm.pipeline

    async def choose_that(model: ModelShape, wishes: Any = None, **patience: float) -> Any:
        from dsd_client.swarm.peers.pipeline_choice import RouteConstraints

        if wishes is None or not wishes.serving:
            wishes = RouteConstraints(serving=others)
        return await choose(model, wishes, **patience)

    swarm.pipeline = choose_that  # type: ignore[method-assign]
    try:
        result = await client.generate(prompt, max_new_tokens=12, speculation="off")
    finally:
        swarm.pipeline = choose  # type: ignore[method-assign]
    return list(result.token_ids)


@pytest.mark.faults("audits")
async def test_a_dishonest_stage_is_banned_after_one_request_and_then_avoided(
    new_swarm: InProcessSwarm, target: TinyModel
) -> None:
    nodes = await start(new_swarm, target, 3)
    liar, *honest = nodes
    make_liar(liar)
    expected = target.greedy(PROMPT, 12)
    async with auditing(nodes, target) as (client, auditor):
        assert await answer_at(client, liar, nodes) != expected.token_ids
        await heard(auditor)
        assert auditor.book.banned == {liar.peer}
        assert liar.peer in client._choice.banned
        for _ in range(5):
            answer = await client.generate(PROMPT, max_new_tokens=12, speculation="off")
            expected.assert_same(answer.token_ids)
        await heard(auditor)
        assert strikes(auditor, honest) == [0, 0]
        assert auditor.book.banned == {liar.peer}
    await new_swarm.is_free()


@pytest.mark.faults("audits")
async def test_a_checker_that_lies_does_not_get_others_banned(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    nodes = await start(new_swarm, target, 3)
    make_liar(nodes[2])
    async with auditing(nodes, target) as (client, auditor):
        for _ in range(6):
            await answer_at(client, nodes[0], nodes)
            await heard(auditor)
        assert strikes(auditor, nodes[:2]) == [0, 0]
        assert auditor.book.banned <= {nodes[2].peer}


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
async def test_honest_nodes_pass_every_check(new_swarm: InProcessSwarm, target: TinyModel, dtype: str) -> None:
    nodes = [await new_swarm.start(target, WHOLE, dtype=dtype) for _ in range(3)]
    sampling = SamplingParams(temperature=0.8, top_p=0.9, seed=4)
    async with auditing(nodes, target, audit=1.0) as (client, auditor):
        for seed in range(4):
            await client.generate(PROMPT, max_new_tokens=40, sampling=replace(sampling, seed=seed))
            await client.generate([*PROMPT, seed], max_new_tokens=40)
        await heard(auditor)
        assert auditor.blocks_checked == auditor.blocks_heard > 0
        assert auditor.blocks_passed == auditor.blocks_checked
        assert strikes(auditor, nodes) == [0, 0, 0]
        assert auditor.book.banned == set()


@pytest.mark.faults("sessions")
async def test_an_fp32_stage_passes_audits_by_bf16_stages(
    new_swarm: InProcessSwarm, target: TinyModel
) -> None:
    nodes = [await new_swarm.start(target, WHOLE, dtype=dtype) for dtype in ("fp32", "bf16", "bf16")]
    async with auditing(nodes[:1], target, audit=1.0) as (client, auditor):
        assert client._swarm is not None
        client._swarm.roster.directory.named += [Contact(Address.parse(node.address), node.peer) for node in nodes[1:]]
        for first in range(20):
            await answer_at(client, nodes[0], nodes, [first, *PROMPT])
        await heard(auditor)
        assert auditor.blocks_passed == auditor.blocks_checked > 0
        assert strikes(auditor, nodes) == [0, 0, 0]


async def test_a_mismatch_within_the_bf16_judges_tolerance_is_a_dispute(monkeypatch: pytest.MonkeyPatch) -> None:
    said = stage_pb2.DescribeResponse()
    claimant, checker, judge = [
        [cast(Stage, SimpleNamespace(address=name, peer=name, dtype=DType.FLOAT32, compute_dtype=dtype, description=said))]
        for name, dtype in (("liar", DType.FLOAT32), ("checker", DType.FLOAT32), ("judge", DType.BFLOAT16))
    ]

    async def others(heard: Sequence[Stage], _: ChoiceRule) -> Sequence[Stage]:
        return checker if heard == claimant else judge

    async def a_fifth_of_a_nat_behind(*_: object) -> dict[int, Verdict]:
        best = Candidate(TokenId(7), -1.0, 2.0), Candidate(TokenId(8), -1.0, 1.8)
        return {0: Verdict(TreeTokenId(1), TokenId(7), 0.2, best)}

    monkeypatch.setattr(ClaimChecker, "_verdicts", a_fifth_of_a_nat_behind)
    monkeypatch.setattr("dsd_client.swarm.session.audit_arbiter.report_audit", AsyncMock())
    auditor = Auditor(others, BannedPeers(None), StruckPeers(None), floor=1.0)
    await auditor._audit_sample(Claim(claimant, ChoiceRule(SamplingParams()), (5,), (8,), {0: 8}))
    assert [auditor.book.standing(chain[0].peer).strikes for chain in (claimant, checker, judge)] == [0, 0, 0]
    assert [auditor.book.suspects([chain[0].peer]) for chain in (claimant, checker, judge)] == [True, True, False]


@pytest.mark.usefixtures("random_text_is_prose")
@pytest.mark.faults("audits")
async def test_relaxed_output_from_two_lanes_passes_audits(
    new_swarm: InProcessSwarm, target: TinyModel, drafter: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each lane is audited on its own verdicts, not on the drafts that adaptive acceptance let through."""
    nodes = await start(new_swarm, target, 3)
    sampling = SamplingParams(temperature=0.9, seed=11)
    lax: Any = {"acceptance": "adaptive", "tolerance": 20.0, "latency_factor": 1.0, "speculation": "blocking", "lookahead": 4}
    claims: list[Claim] = []
    async with swarm_client([node.address for node in nodes], str(target), str(drafter), audit=1.0) as client:
        auditor = client._shared.auditor
        assert auditor is not None
        hear = auditor.submit_claim
        monkeypatch.setattr(auditor, "submit_claim", lambda claim: [claims.append(claim), hear(claim)])
        result = await client.generate(PROMPT, max_new_tokens=96, sampling=sampling, lanes=2, **lax)
        await heard(auditor)
    said = {place: choice for claim in claims for place, choice in claim.choices.items()}
    assert set(said) == set(range(96))
    assert len(claims) == 2
    relaxed = [place for place, token in enumerate(result.tokens) if token.origin is Origin.RELAXED]
    assert relaxed == [place for place, choice in sorted(said.items()) if choice != result.token_ids[place]] != []
    assert auditor.blocks_passed == auditor.blocks_checked == auditor.blocks_heard > 0
    assert strikes(auditor, nodes) == [0, 0, 0]


async def test_a_mismatch_gives_no_strikes_without_a_third_pipeline(
    new_swarm: InProcessSwarm, target: TinyModel, caplog: pytest.LogCaptureFixture
) -> None:
    nodes = await start(new_swarm, target, 2)
    make_liar(nodes[0])
    async with auditing(nodes, target) as (client, auditor):
        await client.generate(PROMPT, max_new_tokens=12, speculation="off")
        await heard(auditor)
        assert auditor.book.banned == set()
        assert strikes(auditor, nodes) == [0, 0]
    assert any("no third pipeline" in record.getMessage() for record in caplog.records)


async def test_nothing_is_audited_with_a_single_pipeline(one_stage: InProcessSwarm, target: TinyModel) -> None:
    async with auditing(one_stage.nodes, target) as (client, auditor):
        await client.generate(PROMPT, max_new_tokens=12)
        await heard(auditor)
        assert (auditor.blocks_heard, auditor.blocks_checked) == (3, 0)
    await one_stage.is_free()


@pytest.mark.faults("audits")
async def test_only_the_dishonest_stage_of_a_pipeline_is_banned(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    """All three pipelines share their first stage, so it cannot be the cause."""
    first = await new_swarm.start(target, range(2))
    lasts = [await new_swarm.start(target, range(2, LAYERS)) for _ in range(3)]
    make_liar(lasts[0])
    nodes = [first, *lasts]
    async with auditing(nodes, target) as (client, auditor):
        for _ in range(4):
            await answer_at(client, lasts[0], lasts)
            await heard(auditor)
        assert auditor.book.banned == {lasts[0].peer}
        assert strikes(auditor, [first, *lasts[1:]]) == [0, 0, 0]


@pytest.mark.faults("audits")
async def test_a_dishonest_stage_that_drains_mid_request_is_still_banned(new_swarm: InProcessSwarm, target: TinyModel) -> None:
    nodes = await start(new_swarm, target, 3)
    drained: list[asyncio.Task[None]] = []
    async with auditing(nodes, target) as (client, auditor), client.conversation(positions=100, speculation="off") as answers:
        async for chunk in answers.ask(PROMPT, max_new_tokens=80):
            if not drained:
                [liar] = [node for node in nodes if node.address == chunk.route[0]]
                make_liar(liar)
                drained.append(asyncio.create_task(liar.service.sessions.drain()))
        assert answers.result.stats.reroutes == 1
        assert len(answers._conversation.heard) == 2
        await heard(auditor)
        assert auditor.book.banned == {liar.peer}
        assert strikes(auditor, [node for node in nodes if node is not liar]) == [0, 0]


@pytest.mark.faults("audits")
async def test_a_ban_outlives_the_client(new_swarm: InProcessSwarm, target: TinyModel, tmp_path: Path) -> None:
    nodes = await start(new_swarm, target, 3)
    make_liar(nodes[0])
    async with auditing(nodes, target, data_dir=tmp_path / "keys") as (client, auditor):
        await answer_at(client, nodes[0], nodes)
        await heard(auditor)
    with pytest.raises((NotCovered, Refused), match="banned"):
        async with swarm_client([nodes[0].address], str(target), "none", data_dir=tmp_path / "keys", insecure_loopback=False):
            pass


@pytest.mark.sampled("audits")
@pytest.mark.parametrize("work", [("reserve", "allocate_with"), ("compute",)], ids=["allocation", "pass"])
async def test_an_audit_is_abandoned_when_its_channel_closes_and_the_next_one_runs(
    new_swarm: InProcessSwarm, target: TinyModel, work: Sequence[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = await start(new_swarm, target, 2)
    asked = asyncio.Event()

    async def stalls(*_: Any, **__: Any) -> None:
        asked.set()
        await asyncio.Event().wait()

    async with auditing(nodes, target, audit=1.0) as (client, auditor):
        assert client._swarm is not None
        with monkeypatch.context() as patch:
            async with client.conversation(positions=100, speculation="off") as answers:
                async for chunk in answers.ask(PROMPT, max_new_tokens=12):
                    [checker] = [node for node in nodes if node.address not in chunk.route]
                    for method in work:
                        patch.setattr(checker.engine, method, stalls)
                await asyncio.wait_for(asked.wait(), 10)
                await client._swarm._channels._shared.pop((Address.parse(checker.address), checker.peer)).close()
                await heard(auditor)
                assert (auditor.blocks_checked, auditor.blocks_passed) == (3, 0)
        await client.generate(PROMPT, max_new_tokens=12, speculation="off")
        await heard(auditor)
        assert (auditor.blocks_checked, auditor.blocks_passed) == (6, 3)


async def test_audit_none_disables_the_auditor(one_stage: InProcessSwarm, target: TinyModel) -> None:
    async with swarm_client(one_stage.addresses, str(target), "none", audit=None) as client:
        await client.generate(PROMPT, max_new_tokens=2)
        assert client._shared.auditor is None


@pytest.mark.parametrize("share", [0.0, -0.1, 1.1, math.nan])
def test_an_audit_share_out_of_range_is_refused(share: float) -> None:
    with pytest.raises(UsageError, match="share"):
        swarm_client(audit=share)


def test_strikes_persist_on_disk(tmp_path: Path) -> None:
    struck, peer = StruckPeers(tmp_path / "keys"), PeerId(CALLER.peer_id)
    assert struck.count(peer) == 0
    struck.strike(peer, "mild")
    struck.strike(peer, "mild")
    assert StruckPeers(tmp_path / "keys").count(peer) == 2
