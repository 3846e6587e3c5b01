"""Drafting on a remote peer: the output is the same whatever the peer does."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any

import pytest

from dsd_client import SamplingParams
from dsd_client.swarm.conversation_options import ChatKey
from dsd_client.swarm.drafters import remote as module
from dsd_client.swarm.drafters.draft_cache import DraftCacheSource
from dsd_client.swarm.drafters.remote import DrafterPeer, SwarmSource
from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.pipeline_choice import ANY
from dsd_client.swarm.session import relaxation
from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.rpc import shared_channels
from dsd_core.network.rpc.shared_channels import SharedChannel
from dsd_core.network.transport import Secure
from dsd_core.system.tasks import in_background
from dsd_core.wire.v1.drafter_pb2 import DraftContexts, StreamDraftsResponse
from dsd_engine.drafters.local import NgramSource
from dsd_engine.model.compute_thread import ComputeThread
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.model.tokenizer import vocabulary_hash
from dsd_engine.pytorch.span import Span
from dsd_node.limits.quotas import Limits
from dsd_node.rpc import drafter as draft_service
from testbed.simulation.loop import VirtualComputeThread
from testbed.simulation.world import simulated
from tests.client.conftest import PROMPT
from tests.client.swarm.drafters.conftest import Answer, DrafterNode
from tests.conftest import LAYERS, InProcessSwarm, TinyModel, eventually
from tests.swarm_client import swarm_client

Start = Callable[..., Awaitable[DrafterNode]]
Script = Callable[[Answer], Awaitable[DrafterNode]]
NEW = 24
BLOCKING: Any = {"speculation": "blocking", "lookahead": 4}
"""Waits for every draft, so that what becomes of it is certain."""


@pytest.fixture
def reference(target: TinyModel) -> Any:
    prompt = target.tokenizer(PROMPT)["input_ids"]
    return target.greedy(prompt, NEW)


async def answer(swarm: InProcessSwarm, target: TinyModel, *nodes: DrafterNode, **options: Any) -> Any:
    join = [*swarm.addresses, *(node.address for node in nodes)]
    async with swarm_client(join, str(target), "swarm") as client:
        return await client.generate(PROMPT, max_new_tokens=NEW, **BLOCKING | options)


@pytest.mark.faults("sessions")
async def test_a_remote_drafter_gives_the_same_output_as_a_local_one(
    start_drafter: Start, two_stages: InProcessSwarm, target: TinyModel, drafter: TinyModel, reference: Any
) -> None:
    node = await start_drafter(drafter)
    for sampling in (SamplingParams(), SamplingParams(temperature=0.8, seed=3)):
        ours = await answer(two_stages, target, node, sampling=sampling)
        async with swarm_client(two_stages.addresses, str(target), str(drafter)) as client:
            local = await client.generate(PROMPT, max_new_tokens=NEW, sampling=sampling, **BLOCKING)
        assert ours.token_ids == local.token_ids
        assert ours.stats.accepted > NEW / 4
        assert ours.stats.drafter == f"the drafter at {node.address}"
        assert local.stats.drafter == f"{drafter} and ngram"
    await eventually(lambda: node.sessions == 0)


@pytest.mark.faults("sessions")
async def test_the_remote_kv_cache_grows_with_the_text(
    start_drafter: Start, two_stages: InProcessSwarm, target: TinyModel, drafter: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer has capacity for the actual text, but not for the conversation's maximum length."""
    monkeypatch.setattr(module, "INITIAL_KV_TOKENS", 8)
    share = Span.load(drafter.source, range(LAYERS)).kv_bytes(100)
    node = await start_drafter(drafter, Limits(4 * share))
    async with (
        swarm_client([*two_stages.addresses, node.address], str(target), "swarm") as client,
        client.conversation(positions=250, **BLOCKING) as talk,
    ):
        tokens = [token async for chunk in talk.ask([5, 6, 7], max_new_tokens=47) for token in chunk.token_ids]
    target.greedy([5, 6, 7], 47).assert_same(tokens)
    assert talk.result.stats.drafter == f"the drafter at {node.address}"
    await eventually(lambda: node.sessions == 0)


@pytest.mark.faults("sessions")
async def test_a_session_that_asks_for_no_drafts_is_no_served_request(start_drafter, two_stages, target, drafter, monkeypatch):
    monkeypatch.setattr(module.SwarmDrafter, "propose", lambda self, *given, **named: self._fallback.propose(*given, **named))
    node = await start_drafter(drafter)
    async with (
        swarm_client([*two_stages.addresses, node.address], str(target), "swarm") as client,
        client.conversation(positions=100, **BLOCKING) as conversation,
    ):
        assert [chunk async for chunk in conversation.ask([5, 6, 7], max_new_tokens=4)]
        await eventually(lambda: node.sessions == 1)
    assert node.service._metrics.served_requests == 0


@pytest.mark.faults("sessions")
async def test_every_stage_and_the_drafter_count_each_request_of_a_conversation(
    start_drafter: Start, two_stages: InProcessSwarm, target: TinyModel, drafter: TinyModel
) -> None:
    node, text = await start_drafter(drafter), [5, 6, 7]
    metrics = [*(stage.metrics for stage in two_stages.nodes), node.service._metrics]
    before = [each.served_requests for each in metrics]
    async with (
        swarm_client([*two_stages.addresses, node.address], str(target), "swarm") as client,
        client.conversation(positions=100, **BLOCKING) as conversation,
    ):
        for _ in range(3):
            text += [token async for chunk in conversation.ask([*text], max_new_tokens=8) for token in chunk.token_ids] + [9]
    assert [each.served_requests - earlier for each, earlier in zip(metrics, before, strict=True)] == [3, 3, 3]


async def test_drafting_falls_back_to_ngram_lookup_without_a_peer(
    two_stages: InProcessSwarm, target: TinyModel, reference: Any
) -> None:
    result = await answer(two_stages, target)
    reference.assert_same(result.token_ids)
    assert result.stats.drafter == "ngram: no peer of the swarm drafts for this model"
    assert result.stats.drafted > 0


async def test_a_peer_with_another_vocabulary_is_not_used(
    script: Script, two_stages: InProcessSwarm, target: TinyModel
) -> None:
    node = await script(lambda _: None)
    node.service.vocabulary = "00" * 32
    result = await answer(two_stages, target, node)
    assert result.stats.drafter == "ngram: no peer of the swarm drafts for this model"
    assert not node.service.opened


def said(message: DraftContexts, token: int, **changes: Any) -> StreamDraftsResponse:
    """One candidate for each context."""
    count = len(message.tail_lengths)
    columns = {"runs": [1] * count, "run_lengths": [1] * count, "tokens": [token] * count, "confidences": [0.5] * count}
    return StreamDraftsResponse(**columns | changes)


LIES: dict[str, tuple[Answer, str]] = {
    "a token of no vocabulary": (lambda asked: said(asked, 320), "token 320 is not in the vocabulary"),
    "a token that is huge": (lambda asked: said(asked, 2**32 - 1), "is not in the vocabulary"),
    "certainty and more": (lambda asked: said(asked, 5, confidences=[2.0]), "confidences"),
    "not a number": (lambda asked: said(asked, 5, confidences=[float("nan")]), "confidences"),
    "more than was asked": (lambda asked: said(asked, 5, runs=[9], run_lengths=[1] * 9), "too many candidates"),
    "columns that differ": (lambda asked: said(asked, 5, tokens=[]), "differ in length"),
    "the end": (lambda _: None, "ended the session"),
}


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("lie", LIES)
async def test_a_peer_that_sends_invalid_proposals_is_dropped(
    script: Script, two_stages: InProcessSwarm, target: TinyModel, reference: Any, lie: str
) -> None:
    says, why = LIES[lie]
    node = await script(says)
    result = await answer(two_stages, target, node)
    reference.assert_same(result.token_ids)
    assert len(node.service.asked) == 1
    assert result.stats.drafter.startswith("ngram: ")
    assert why in result.stats.drafter


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("token", [0, 7, 319])
async def test_wrong_drafts_do_not_change_the_output(
    script: Script, two_stages: InProcessSwarm, target: TinyModel, reference: Any, token: int
) -> None:
    node = await script(lambda asked: said(asked, token, confidences=[1.0]))
    result = await answer(two_stages, target, node)
    reference.assert_same(result.token_ids)
    assert result.stats.drafter == f"the drafter at {node.address}"


@simulated
async def test_a_stalled_peer_is_dropped(
    script: Script, two_stages: InProcessSwarm, target: TinyModel, reference: Any
) -> None:
    node = await script(lambda _: asyncio.Event().wait())
    result = await answer(two_stages, target, node)
    reference.assert_same(result.token_ids)
    assert "did not answer in" in result.stats.drafter
    assert len(node.service.asked) == 1


async def test_streaming_does_not_wait_for_a_stalled_peer(
    script: Script, two_stages: InProcessSwarm, target: TinyModel, reference: Any
) -> None:
    node = await script(lambda _: asyncio.Event().wait())
    async with asyncio.timeout(module.ANSWER_SECONDS * 8):
        result = await answer(two_stages, target, node, speculation="streaming", lookahead=None)
    reference.assert_same(result.token_ids)
    assert len(node.service.asked) == 1


async def test_drafting_falls_back_to_ngram_lookup_when_the_peer_dies(
    start_drafter: Start, two_stages: InProcessSwarm, target: TinyModel, drafter: TinyModel, reference: Any
) -> None:
    node = await start_drafter(drafter)
    tokens: list[int] = []
    async with (
        swarm_client([*two_stages.addresses, node.address], str(target), "swarm") as client,
        client.conversation(positions=200, **BLOCKING) as answers,
    ):
        async for chunk in answers.ask(client.target.tokens(PROMPT), max_new_tokens=NEW):
            tokens += chunk.token_ids
            if len(tokens) < 6:
                continue
            await node.kill()
        assert answers.result.stats.drafter.startswith(f"ngram: the drafter at {node.address}")
    reference.assert_same(tokens)


@pytest.mark.faults("simulation")
@simulated
async def test_drafting_resumes_after_the_peer_closed_an_idle_session(
    start_drafter: Start,
    two_stages: InProcessSwarm,
    target: TinyModel,
    drafter: TinyModel,
    reference: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "SEARCH_INTERVAL_SECONDS", 0.0)
    node = await start_drafter(drafter)
    async with (
        swarm_client([*two_stages.addresses, node.address], str(target), "swarm") as client,
        client.conversation(positions=200, **BLOCKING) as answers,
    ):
        drafts: Any = answers._conversation._drafter.drafter  # type: ignore[union-attr]
        for _ in range(2):
            chunks = answers.ask(client.target.tokens(PROMPT), max_new_tokens=NEW)
            reference.assert_same([token async for chunk in chunks for token in chunk.token_ids])
            assert answers.result.stats.drafter == f"the drafter at {node.address}"
            assert answers.result.stats.accepted > NEW / 4
            await asyncio.sleep(draft_service.MAX_IDLE_SECONDS)
            await eventually(lambda: drafts._remote.has_ended)


async def test_drafting_falls_back_to_ngram_lookup_when_the_channel_closes_mid_request(
    script: Script, two_stages: InProcessSwarm, target: TinyModel, reference: Any
) -> None:
    """gRPC reports a closed channel by cancelling the pending read, although no task was cancelled."""
    node = await script(lambda _: asyncio.Event().wait())
    async with (
        swarm_client([*two_stages.addresses, node.address], str(target), "swarm") as client,
        client.conversation(positions=200, **BLOCKING) as answers,
    ):

        async def read() -> list[int]:
            chunks = answers.ask(client.target.tokens(PROMPT), max_new_tokens=NEW)
            return [token async for chunk in chunks for token in chunk.token_ids]

        answering = asyncio.create_task(read())
        await eventually(lambda: bool(node.service.asked))
        assert client._swarm is not None
        await client._swarm._channels._shared[Address.parse(node.address), node.peer].close()
        async with asyncio.timeout(30):
            reference.assert_same(await answering)
        assert answers.result.stats.drafter.startswith("ngram: the connection to the drafter at")


@pytest.mark.faults("sessions")
async def test_a_false_claim_to_a_drafters_address_does_not_disturb_drafting(
    script: Script, two_stages: InProcessSwarm, target: TinyModel, reference: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The drafter keeps its channel and its address, even though it is not a stage, until it is gone."""
    monkeypatch.setattr(shared_channels, "MAX_CHANNELS", 5)
    held: list[PeerId] = []

    async def meanwhile() -> StreamDraftsResponse:
        await swarm._choose(client.target.shape, ANY)
        held.append(swarm.dialler.holders[address])
        for _ in range(3):
            await swarm.dialler.dial(Contact(address, Secure.from_data_dir(None).peer_id))
        return said(node.service.asked[-1], 5)

    node = await script(lambda _: meanwhile())
    address = Address.parse(node.address)
    async with swarm_client([*two_stages.addresses, node.address], str(target), "swarm") as client:
        assert client._swarm is not None
        swarm = client._swarm
        result = await client.generate(PROMPT, max_new_tokens=NEW, **BLOCKING)
        reference.assert_same(result.token_ids)
        assert result.stats.drafter == f"the drafter at {node.address}"
        assert set(held) == {node.peer}
        await node.kill()
        while address in swarm.dialler.holders:
            assert [peer async for peer in swarm.roster.drafters(vocabulary_hash(target.tokenizer))] == []


@pytest.mark.faults("sessions")
async def test_a_full_peer_is_skipped(
    start_drafter: Start, two_stages: InProcessSwarm, target: TinyModel, drafter: TinyModel, reference: Any
) -> None:
    full, free = await start_drafter(drafter, Limits(kv_bytes=64)), await start_drafter(drafter)
    result = await answer(two_stages, target, full, free)
    reference.assert_same(result.token_ids)
    assert result.stats.drafter == f"the drafter at {free.address}"
    alone = await answer(two_stages, target, full)
    assert alone.stats.drafter.startswith("ngram: you may hold")


@pytest.mark.sampled("simulation")
@pytest.mark.parametrize("where", ["describing", "opening"])
@simulated
async def test_streaming_does_not_wait_for_peer_discovery(
    script: Script,
    two_stages: InProcessSwarm,
    target: TinyModel,
    reference: Any,
    monkeypatch: pytest.MonkeyPatch,
    where: str,
) -> None:
    monkeypatch.setattr(module, "SIDE_CALL_SECONDS", 600.0)
    monkeypatch.setattr(module, "SEARCH_SECONDS", 600.0)
    node = await script(lambda _: None)
    node.service.stalls_at = where
    async with asyncio.timeout(60):
        result = await answer(two_stages, target, node, speculation="streaming", lookahead=None)
    reference.assert_same(result.token_ids)
    assert result.stats.drafter == "ngram: searching for a drafter peer"


@simulated
async def test_adaptive_acceptance_falls_back_to_exact_when_peer_discovery_stalls(
    script: Script, two_stages: InProcessSwarm, target: TinyModel, reference: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tolerance depends on the drafter's speed, which is unknown until one is found."""
    monkeypatch.setattr(module, "SIDE_CALL_SECONDS", 600.0)
    monkeypatch.setattr(module, "SEARCH_SECONDS", 600.0)
    node = await script(lambda _: None)
    node.service.stalls_at = "describing"
    async with asyncio.timeout(60):
        result = await answer(two_stages, target, node, speculation="streaming", lookahead=None, acceptance="adaptive")
    reference.assert_same(result.token_ids)
    assert (result.stats.acceptance_mode, result.stats.acceptance_note) == ("exact", relaxation.NO_DRAFTER)


async def test_an_unexpected_error_in_peer_discovery_propagates(
    two_stages: InProcessSwarm, target: TinyModel
) -> None:
    async def find() -> AsyncGenerator[DrafterPeer, None]:
        raise ZeroDivisionError
        yield

    thread = ComputeThread("ngram")
    drafters = SwarmSource(find, NgramSource(thread), target.source.vocab_size)
    async with swarm_client(two_stages.addresses, str(target), drafters) as client:
        with pytest.raises(ZeroDivisionError):
            await client.generate(PROMPT, max_new_tokens=8, **BLOCKING)
    thread.close()


@simulated
async def test_stalled_peers_share_one_search_deadline(
    script: Script, two_stages: InProcessSwarm, target: TinyModel, reference: Any
) -> None:
    nodes = [await script(lambda _: None) for _ in range(5)]
    for node in nodes:
        node.service.stalls_at = "opening"
    result = await answer(two_stages, target, *nodes)
    reference.assert_same(result.token_ids)
    assert result.stats.drafter == "ngram: no peer of the swarm began to draft in 5 s"
    assert result.stats.drafted > 0
    assert sum(len(node.service.opened) for node in nodes) == 3


@pytest.mark.faults("simulation")
@simulated
async def test_a_stalled_peer_does_not_delay_a_responsive_one(
    script: Script, start_drafter: Start, two_stages: InProcessSwarm, target: TinyModel, drafter: TinyModel,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    monkeypatch.setattr(module, "SIDE_CALL_SECONDS", 600.0)
    frozen, honest = await script(lambda _: None), await start_drafter(drafter)
    frozen.service.stalls_at = "describing"
    async with asyncio.timeout(60):
        result = await answer(two_stages, target, frozen, honest)
    assert result.stats.drafter == f"the drafter at {honest.address}"


@pytest.mark.parametrize("is_forgotten", [False, True])
@simulated
async def test_a_failed_peer_is_avoided_until_its_penalty_expires(
    script: Script,
    start_drafter: Start,
    two_stages: InProcessSwarm,
    target: TinyModel,
    drafter: TinyModel,
    is_forgotten: bool,
) -> None:
    liar, honest = await script(lambda asked: said(asked, 320)), await start_drafter(drafter)
    vocabulary = vocabulary_hash(target.tokenizer)

    async def find() -> AsyncGenerator[DrafterPeer, None]:
        for node in (liar, honest):
            address = Address.parse(node.address)
            yield DrafterPeer(address, SharedChannel(address, node.dial()), vocabulary)

    thread = VirtualComputeThread("ngram")
    drafters = SwarmSource(find, NgramSource(thread), target.source.vocab_size)
    async with swarm_client(two_stages.addresses, str(target), drafters) as client:
        names = []
        for _ in range(3):
            names.append((await client.generate(PROMPT, max_new_tokens=8, **BLOCKING)).stats.drafter)
            await asyncio.sleep(module.AVOID_SECONDS * (1 if is_forgotten else 0.4))
    thread.close()
    assert "token 320" in names[0]
    if is_forgotten:
        assert names[1:] == names[:1] * 2
    else:
        assert names[1:] == [f"the drafter at {honest.address}"] * 2


async def test_an_abandoned_request_does_not_count_as_a_peer_failure(
    script: Script, two_stages: InProcessSwarm, target: TinyModel, caplog: pytest.LogCaptureFixture
) -> None:
    slow = await script(lambda _: asyncio.Event().wait())
    async with swarm_client([*two_stages.addresses, slow.address], str(target), "swarm") as client:
        async with client.conversation(positions=200) as answers:
            async for _ in answers.ask(client.target.tokens(PROMPT), max_new_tokens=NEW):
                if slow.service.asked:
                    break
        assert slow.service.asked
        assert isinstance(client._drafter, DraftCacheSource)
        drafters = client._drafter.beside
        assert isinstance(drafters, SwarmSource)
        assert not drafters._failed
    assert not [record for record in caplog.records if "drafter" in record.getMessage() and record.levelname == "WARNING"]


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(
    ("caller", "keep", "is_cached"), [("ann", True, True), ("bob", True, False), ("ann", False, False)], ids=str
)
async def test_a_drafter_node_prefills_only_the_new_tokens_of_the_same_caller(
    start_drafter, two_stages, target, drafter, monkeypatch, caller, keep, is_cached
):
    node, rows, forward = await start_drafter(drafter), [], ModelDrafter._rows

    def counted(self, frame, placement):
        rows.append(len(frame.nodes))
        return forward(self, frame, placement)

    monkeypatch.setattr(ModelDrafter, "_rows", counted)
    prompt = [5 + index % 40 for index in range(150)]
    async with swarm_client([*two_stages.addresses, node.address], str(target), "swarm", keep=keep) as client:
        first = await client.generate(prompt, max_new_tokens=4, caller="ann", **BLOCKING)
        await eventually(lambda: node.sessions == 0)
        rows.clear()
        longer = [*prompt, *first.token_ids, 7, 8, 9]
        second = await client.generate(longer, max_new_tokens=4, caller=caller, **BLOCKING)
    target.greedy(longer, 4).assert_same(second.token_ids)
    assert second.stats.drafter == f"the drafter at {node.address}"
    assert rows
    assert (sum(rows) < len(prompt) / 3) is is_cached


async def test_a_drafter_that_is_banned_in_mid_conversation_sees_no_further_token(script, two_stages, target, monkeypatch):
    node = await script(lambda asked: StreamDraftsResponse(runs=[0] * len(asked.tail_lengths)))
    async with (
        swarm_client([*two_stages.addresses, node.address], str(target), "swarm") as client,
        client.conversation(positions=100, **BLOCKING) as talk,
    ):
        _ = [chunk async for chunk in talk.ask([5, 6, 7], max_new_tokens=4)]
        asked = len(node.service.asked)
        monkeypatch.setattr(BannedPeers, "__contains__", lambda _, peer: peer == node.peer)
        _ = [chunk async for chunk in talk.ask([8, 9], max_new_tokens=4)]
    assert len(node.service.asked) == asked > 0
    assert "is banned here" in talk.result.stats.drafter


@pytest.mark.faults("sessions")
async def test_a_drafter_node_drops_the_prefix_of_a_deleted_chat(start_drafter, two_stages, target, drafter):
    node = await start_drafter(drafter)
    memory, join = node.service._memory, [*two_stages.addresses, node.address]
    async with swarm_client(join, str(target), "swarm") as client, in_background(node.service.expire_prefixes()):
        for name in ("kept", "deleted"):
            await client.generate(PROMPT, max_new_tokens=NEW, chat_key=ChatKey(name), **BLOCKING)
        await eventually(lambda: len(memory._prefixes) == 2)
        kept, deleted = memory._prefixes
        await client.forget_chats(["deleted"])
        await eventually(lambda: deleted.kv_cache.closed)
    assert memory._prefixes == [kept]


@pytest.mark.faults("sessions")
async def test_a_drafter_node_drops_a_prefix_at_its_time_limit(start_drafter, two_stages, target, drafter):
    node = await start_drafter(drafter)
    await answer(two_stages, target, node)
    await eventually(lambda: node.service._memory._prefixes)
    [prefix], node.service._keep_seconds = node.service._memory._prefixes, 0.05
    async with in_background(node.service.expire_prefixes()):
        await eventually(lambda: prefix.kv_cache.closed)
    assert not node.service._memory._prefixes
