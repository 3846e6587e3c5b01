"""In a public swarm, a client audits its first answer from each stage that another node can check."""

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

import dsd_client
from dsd_client.swarm.session import audited_stages, auditing
from dsd_client.swarm.session.audited_stages import FILE, MAX_STAGES, AuditedStages
from testbed.simulation.model import SMALL
from testbed.simulation.world import simulated
from tests.client.swarm.session.test_auditing import make_liar
from tests.client.swarm.session.test_default_audits import ANSWER, TEXT, pin_route, rows, start, turn
from tests.swarm_client import swarm_client

PROMPT = TEXT[:32]
AUDIT_ROWS = len(PROMPT) + ANSWER - 1


@pytest.fixture(autouse=True)
def no_random_audits(monkeypatch):
    monkeypatch.setattr(auditing, "_RANDOM", SimpleNamespace(random=lambda: 1.0))


@pytest.mark.faults("audits")
async def test_only_the_first_answer_is_recomputed_even_across_restarts(new_swarm, target, tmp_path, monkeypatch):
    """The first stage has no replica, so it stays new. That must cost nothing."""
    monkeypatch.setattr(audited_stages, "RETRY_SECONDS", 0.0)
    _, lasts = await start(new_swarm, target)
    for _ in range(2):
        async with swarm_client(new_swarm.addresses, str(target), "none", data_dir=tmp_path) as client:
            pin_route(client, lasts)
            for prompt in (PROMPT, TEXT[100:150]):
                await turn(client, prompt)
                assert rows(lasts[1]) == AUDIT_ROWS


@pytest.mark.faults("audits")
async def test_a_stage_that_lies_in_its_first_answer_is_banned(new_swarm, target):
    _, lasts = await start(new_swarm, target, spares=2)
    make_liar(lasts[0])
    async with swarm_client(new_swarm.addresses, str(target), "none") as client:
        pin_route(client, lasts)
        await turn(client, PROMPT)
        assert client._shared.auditor.book.banned == {lasts[0].peer}


@pytest.mark.faults("audits")
async def test_an_untrusted_replica_gets_no_text(new_swarm, target):
    first, lasts = await start(new_swarm, target)
    async with swarm_client(new_swarm.addresses, str(target), "none", trust=[first.peer, lasts[0].peer]) as client:
        await turn(client, PROMPT)
    assert rows(lasts[1]) == 0


@pytest.mark.faults("simulation")
@pytest.mark.parametrize(("private", "audits"), [(False, [0, 1, 1]), (True, [0, 0, 0])], ids=["public", "private"])
@simulated
async def test_a_public_stage_is_audited_once_a_replica_has_joined(world, private, audits):
    world.add("first").start(SMALL, private=private)
    await world.until_served()
    checked = []
    async with world.client() as client:
        for number in range(3):
            await client.generate(list(b"abc"), max_new_tokens=4)
            await client._shared.auditor.finish()
            checked.append(client._shared.auditor.blocks_passed)
            if number == 0:
                world.add("second", replace(world.founder.computer, layer_seconds=0.1)).start()
            await asyncio.sleep(audited_stages.RETRY_SECONDS)
    assert checked == audits


async def slow_replica(world, audit_seconds):
    """Start a node, and a replica whose pass takes `audit_seconds`. Clients choose the first, and audit on the second."""
    world.add("first").start(SMALL, private=False)
    await world.until_served()
    replica = world.add("second", replace(world.founder.computer, layer_seconds=0.1, row_share=0.0))
    replica.start()
    await world.until(lambda: len(world.pipelines()) == 2)
    await asyncio.sleep(10.0)
    replica.computer = replace(replica.computer, layer_seconds=audit_seconds / SMALL.num_layers)


async def one_command(world, data_dir):
    """Return the seconds that a client takes to close after one answer, and whether it has audited that."""
    async with world.client(data_dir=data_dir) as client:
        await client.generate(list(b"abc"), max_new_tokens=4)
        auditor, answered_at = client._shared.auditor, time.monotonic()
    return round(time.monotonic() - answered_at), auditor.blocks_passed > 0


@pytest.mark.faults("simulation")
@pytest.mark.parametrize(("audit_seconds", "first"), [(6.0, (6, True)), (40.0, (16, False))], ids=["slow", "too slow"])
@pytest.mark.parametrize("draw", [1.0, 0.0], ids=["not drawn", "drawn too"])
@simulated
async def test_only_the_first_of_several_commands_waits_for_an_audit(world, tmp_path, monkeypatch, audit_seconds, first, draw):
    monkeypatch.setattr(auditing, "_RANDOM", SimpleNamespace(random=iter([draw, 1.0, 1.0]).__next__))
    await slow_replica(world, audit_seconds)
    assert [await one_command(world, tmp_path) for _ in range(3)] == [first, (0, False), (0, False)]


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("kind", [swarm_client, dsd_client.Client], ids=["commands", "SDK"])
@pytest.mark.parametrize("seconds_open", [0.0, 5.0], ids=["while closing", "before"])
@simulated
async def test_ctrl_c_ends_the_wait_for_an_audit(world, kind, seconds_open):
    await slow_replica(world, 40.0)
    client = kind([await world.join_token()], drafter="none")
    with pytest.raises(TimeoutError):  # noqa: PT012 - the interruption may come at any point
        async with asyncio.timeout(None) as ctrl_c, client:
            await client.generate(list(b"abc"), max_new_tokens=4)
            ctrl_c.reschedule(time.monotonic() + 1.0)
            await asyncio.sleep(seconds_open)
    assert time.monotonic() - ctrl_c.when() < 1.5, "closing the lane to a busy stage takes only a second"


async def test_a_stage_that_is_put_off_is_due_again_on_the_next_day(tmp_path, monkeypatch):
    clock = SimpleNamespace(time=lambda: 0.0)
    monkeypatch.setattr(audited_stages, "time", clock)
    await AuditedStages(tmp_path, "model").put_off([stage("a")])
    later = AuditedStages(tmp_path, "model")
    assert (later.has_new([stage("a")]), later.is_due([stage("a")], 0.0)) == (True, False)
    clock.time = lambda: audited_stages.DAY_SECONDS
    assert later.is_due([stage("a")], 0.0)


def stage(peer, span=range(4)):
    return SimpleNamespace(peer=peer, span=span)


async def test_a_node_is_new_with_other_layers_or_another_model(tmp_path):
    await AuditedStages(tmp_path, "model").add([stage("a")])
    same, other = AuditedStages(tmp_path, "model"), AuditedStages(tmp_path, "other")
    assert not same.has_new([stage("a")])
    assert (same.has_new([stage("a", range(2))]), other.has_new([stage("a")])) == (True, True)


async def test_the_oldest_stage_is_forgotten_and_a_damaged_file_counts_as_empty(tmp_path):
    stages, audited = [stage(number) for number in range(MAX_STAGES + 1)], AuditedStages(tmp_path, "model")
    await audited.add(stages)
    for each in (audited, AuditedStages(tmp_path, "model")):
        assert (each.has_new(stages[:1]), each.has_new(stages[1:])) == (True, False)
    (tmp_path / FILE).write_text("[1, ")
    assert AuditedStages(tmp_path, "model").has_new(stages[-1:])
