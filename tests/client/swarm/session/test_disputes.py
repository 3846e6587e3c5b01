"""An audit that no third pipeline settles stops the requests that need its suspects, and as few others as possible."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from dsd_client.swarm.conversation_options import ChatKey
from dsd_client.swarm.peers.disputes import FILE
from dsd_client.swarm.peers.pipeline_finder import PipelineFinder
from dsd_client.swarm.session.audit_checker import ClaimChecker
from dsd_client.swarm.session.audit_lane import AuditLane
from dsd_client.swarm.session.retrial import MIN_PAUSE_SECONDS
from dsd_core.errors import Code, InvalidWeights, Refused, TimedOut
from dsd_core.speculation.audit import STRIKES
from dsd_engine.loader.damage import Damage
from testbed.simulation.loop import PROCESS
from testbed.simulation.machine import Computer
from testbed.simulation.model import MIB, FakeModel
from testbed.simulation.span import FakeSpan
from testbed.simulation.world import simulated

pytestmark = pytest.mark.faults("simulation")

MODEL = FakeModel("sim/four", num_layers=4, layer_bytes=100 * MIB, token_bytes=MIB // 20, end_bytes=MIB)
COMPUTER = Computer(layer_seconds=0.02)
WHOLE, FIRST, LAST = "0:4", "0:2", "2:4"
LIE = ord("!")
AUDIT_SECONDS = 5.0
RETRIAL_SECONDS = 4 * MIN_PAUSE_SECONDS


async def start(world, **spans):
    """Start nodes, the nearest first. The node `liar` chooses wrong tokens while the returned set has its name."""
    forward, lying = FakeSpan._forward, {"liar"}

    def forward_with_lies(span, rows):
        output = forward(span, rows)
        if span._machine.name in lying:
            output.scores[:, LIE] = 60.0
        return output

    world.patches.function(FakeSpan, "_forward", forward_with_lies)
    for name, layers in spans.items():
        await join(world, name, layers)
    await world.until_served()
    return lying


async def join(world, name, layers):
    machine = world.add(name, replace(COMPUTER, link_seconds=0.001 + 0.02 * len(world.machines)))
    machine.start(MODEL, layers=layers)
    await world.until(lambda: machine.served)


async def ask(client, tokens=8):
    """Return whether an answer is true, once its audit is over."""
    result = await client.generate(list(b"abc"), max_new_tokens=tokens, temperature=0.0)
    await asyncio.sleep(AUDIT_SECONDS)
    return set(result.token_ids) != {LIE}


def names_of(world, peers):
    return {name for name, machine in world.machines.items() if machine.peer_id in peers}


def suspects(world, client):
    return names_of(world, [peer for dispute in client._swarm.disputes.open for peer in dispute.suspects])


def struck(world, client):
    book = client._shared.auditor.book
    return {name: strikes for name, machine in world.machines.items() if (strikes := book.standing(machine.peer_id).strikes)}


@simulated
async def test_a_request_that_needs_a_suspect_fails_at_once_with_the_suspects_and_the_remedies(world):
    await start(world, liar=WHOLE, honest=WHOLE)
    async with world.client(audit=1.0) as client:
        assert not await ask(client)
        for pause in 0, RETRIAL_SECONDS:  # Neither finds damage in its weights, which clears nobody.
            await asyncio.sleep(pause)
            with pytest.raises(Refused, match=r"start another node with the same layers, or .* --trust") as refusal:
                async with asyncio.timeout(AUDIT_SECONDS):
                    await ask(client)
            assert (refusal.value.code, names_of(world, str(refusal.value))) == (Code.DISPUTED, {"liar", "honest"})


@simulated
async def test_an_answer_that_runs_on_a_suspect_fails_too(world):
    await start(world, liar=WHOLE, honest=WHOLE)
    async with world.client(audit=1.0) as client:
        running = asyncio.create_task(ask(client, tokens=1000))
        await ask(client)
        with pytest.raises(Refused, match="audit"):
            await running


@pytest.mark.parametrize("has_left", [False, True])
@simulated
async def test_a_third_node_clears_the_honest_suspect(world, has_left):
    await start(world, honest=WHOLE, liar=WHOLE)
    async with world.client(audit=1.0) as client:
        await ask(client)
        if has_left:
            await world.machines["liar"].stop()
            await asyncio.sleep(RETRIAL_SECONDS)
        with pytest.raises(Refused, match="audit"):
            await ask(client)
        await join(world, "third", WHOLE)
        await asyncio.sleep(RETRIAL_SECONDS)
        await world.machines["third"].stop()
        assert (suspects(world, client), struck(world, client), await ask(client)) == ({"liar"}, {}, True)


@simulated
async def test_a_suspect_that_has_left_costs_no_probes(world):
    await start(world, honest=WHOLE, liar=WHOLE)
    async with world.client(audit=1.0) as client:
        await ask(client)
        await world.machines["liar"].stop()
        await join(world, "third", WHOLE)
        await asyncio.sleep(2 * RETRIAL_SECONDS)
        with patch.object(PipelineFinder, "answers", autospec=True, side_effect=PipelineFinder.answers) as probes:
            await asyncio.sleep(RETRIAL_SECONDS)
        assert (suspects(world, client), probes.call_count) == ({"liar"}, 0)


@simulated
async def test_suspects_are_cleared_although_the_stage_before_them_has_been_replaced(world):
    lying = await start(world, liar=LAST, honest=LAST, first=FIRST)
    async with world.client(audit=1.0) as client:
        await ask(client)
        await world.machines["first"].stop()
        await join(world, "successor", FIRST)
        await asyncio.sleep(RETRIAL_SECONDS)
        assert suspects(world, client) == {"liar", "honest"}
        lying.clear()
        await asyncio.sleep(RETRIAL_SECONDS)
        assert (suspects(world, client), await ask(client)) == (set(), True)


@simulated
async def test_a_dispute_outlives_its_client_until_trust_or_a_recomputation_clears_it(world, tmp_path):
    lying = await start(world, liar=WHOLE, honest=WHOLE)
    options = {"audit": 1.0, "data_dir": tmp_path / "client"}
    async with world.client(**options) as client:
        await ask(client)
    with pytest.raises(Refused, match="audit"):
        async with world.client(**options):
            pass
    async with world.client(**options, trust=[world.machines["honest"].peer_id]) as client:
        assert await ask(client)
    lying.clear()
    async with world.client(**options) as client:
        assert await ask(client)
    assert world.machines["liar"].peer_id not in (tmp_path / "client" / FILE).read_text()


@pytest.mark.parametrize("seconds", [0, 120])
@simulated
async def test_a_node_that_finds_damage_is_named_and_only_recomputation_clears_anybody(world, monkeypatch, caplog, seconds):
    lying = await start(world, liar=WHOLE, honest=WHOLE)

    async def check(find):
        await asyncio.sleep(seconds)
        is_damaged = PROCESS.get().machine.name in lying
        return Damage(InvalidWeights("a file is damaged"), is_repairable=True) if is_damaged else None

    monkeypatch.setattr("dsd_node.weight_check._in_thread", check)
    async with world.client(audit=1.0) as client:
        await ask(client)
        await asyncio.sleep(seconds + RETRIAL_SECONDS)
        assert f"{world.machines['liar'].address} has found its weights damaged" in caplog.text
        assert suspects(world, client) == {"liar", "honest"}
        lying.clear()
        await asyncio.sleep(RETRIAL_SECONDS)
        assert (suspects(world, client), await ask(client)) == (set(), True)


@simulated
async def test_a_third_pipeline_that_fails_leaves_a_dispute(world, monkeypatch):
    await start(world, liar=WHOLE, honest=WHOLE, third=WHOLE)
    compare = ClaimChecker.compare

    async def compare_unless_third(checks, claim, offsets, checker, *others):
        if names_of(world, [checker[0].peer]) == {"third"}:
            raise TimedOut("it made no progress")
        return await compare(checks, claim, offsets, checker, *others)

    monkeypatch.setattr(ClaimChecker, "compare", compare_unless_third)
    async with world.client(audit=1.0) as client:
        await ask(client)
        assert (suspects(world, client), await ask(client)) == ({"liar", "honest"}, True)


@pytest.fixture
def audited_prompts(monkeypatch):
    """The first three tokens of each text that an audit or a retrial sends."""
    prompts = []

    def recording_lane(link, text, wanted):
        prompts.append(bytes(text[:3]))
        return AuditLane(link, text, wanted)

    monkeypatch.setattr("dsd_client.swarm.session.audit_checker.AuditLane", recording_lane)
    return prompts


@pytest.mark.parametrize("keep", [True, False])
@simulated
async def test_the_retrials_of_a_deleted_chat_go_on_without_its_text(world, audited_prompts, keep):
    await start(world, liar=WHOLE, honest=WHOLE)
    async with world.client(audit=1.0, keep=keep) as client:
        await client.generate(list(b"abc"), max_new_tokens=8, temperature=0.0, chat_key=ChatKey("secret"))
        await asyncio.sleep(RETRIAL_SECONDS)
        await client.forget_chats(["secret"])
        assert set(audited_prompts) == {b"abc"}
        audited_prompts.clear()
        await asyncio.sleep(2 * RETRIAL_SECONDS)
        assert audited_prompts
        assert b"abc" not in audited_prompts
        assert (suspects(world, client), client._shared.auditor.arbiter.evidence) == ({"liar", "honest"}, {})


@simulated
async def test_an_audit_that_waits_is_dropped_with_its_chat(world, monkeypatch, audited_prompts):
    await start(world, first=WHOLE, second=WHOLE)
    other_pipeline = ClaimChecker.other_pipeline

    async def found_late(*arguments):
        await asyncio.sleep(1.0)
        return await other_pipeline(*arguments)

    monkeypatch.setattr(ClaimChecker, "other_pipeline", found_late)
    async with world.client(audit=1.0) as client:
        await client.generate(list(b"abc"), max_new_tokens=8, chat_key=ChatKey("secret"))
        await client.forget_chats(["secret"])
        await client.generate(list(b"xyz"), max_new_tokens=8, chat_key=ChatKey("other"))
        await asyncio.sleep(AUDIT_SECONDS)
        assert set(audited_prompts) == {b"xyz"}


# -- what one liar can block -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("order", ["liar honest third", "honest liar third", "third honest liar"])
@pytest.mark.parametrize("firsts", [1, 2, 3])
@simulated
async def test_a_liar_blocks_nothing_if_its_layers_have_two_other_nodes(world, order, firsts):
    await start(world, **{f"first{number}": FIRST for number in range(firsts)}, **dict.fromkeys(order.split(), LAST))
    async with world.client(audit=1.0) as client:
        answers = [await ask(client) for _ in range(STRIKES + 2)]
        assert (suspects(world, client), answers[STRIKES:]) == (set(), [True, True])
        assert not struck(world, client).keys() & {"honest", "third"}


@simulated
async def test_a_liar_blocks_only_the_stages_that_differ_and_only_for_the_client_that_it_lied_to(world):
    lying = await start(world, first=FIRST, liar=LAST, honest=LAST)
    async with world.client(audit=1.0) as client:
        await ask(client)
        assert suspects(world, client) == {"liar", "honest"}
        lying.clear()
        async with world.client(audit=1.0) as other:
            assert await ask(other)


@simulated
async def test_a_liar_cannot_outvote_an_honest_node_from_within_the_third_pipeline(world):
    await start(world, first0=FIRST, first1=FIRST, first2=FIRST, liar=LAST, honest=LAST)
    async with world.client(audit=1.0) as client:
        await ask(client)
        assert (struck(world, client), suspects(world, client) >= {"liar", "honest"}) == ({}, True)


@simulated
async def test_a_liar_that_agrees_in_each_retrial_is_banned_after_three(world):
    lying = await start(world, liar=WHOLE, honest=WHOLE)
    async with world.client(audit=1.0) as client:
        for _ in range(STRIKES):
            lying.add("liar")
            await ask(client)
            assert suspects(world, client) == {"liar", "honest"}
            lying.clear()
            await asyncio.sleep(RETRIAL_SECONDS)
        lying.add("liar")
        assert (struck(world, client), await ask(client), await ask(client)) == ({"liar": STRIKES}, True, True)
