"""Broken links, quiet times, standby lanes and wakes: what a request makes of them, and what it costs the next one."""

import asyncio
import time
from contextlib import suppress
from dataclasses import replace

import pytest

from dsd_client.swarm.failover.waits import WAKE_WAIT_SECONDS
from dsd_client.swarm.session.lane_source import LaneSource
from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, NoPeers, OutOfCapacity, PeerLost, Refused
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import MAX_SEEDS, JoinToken
from dsd_core.system.tasks import in_background
from dsd_node import control
from dsd_node.stage.scheduler import STALL_SECONDS
from testbed.simulation.model import FakeModel
from testbed.simulation.span import FakeSpan
from testbed.simulation.world import simulated
from tests.simulation.fault_pairs import COMPUTER, MIB, PROMPT, count_lanes, start_replicas

pytestmark = pytest.mark.faults("simulation")

LONG = list(b"the quick brown fox " * 100)
QUIET_SECONDS = 900.0


async def start(world, *names):
    """Start these of the machines a, a2, b and b2, and return them."""
    await start_replicas(world, 2, names)
    return [world.machines[name] for name in names]


async def ask(world, client, prompt=PROMPT, tokens=4, **options):
    """Check an answer, and return its seconds."""
    began, [model] = time.monotonic(), world.models.values()
    result = await client.generate(prompt, max_new_tokens=tokens, **options)
    assert list(result.token_ids) == model.answer(prompt, tokens)
    return time.monotonic() - began


async def after(seconds, action):
    await asyncio.sleep(seconds)
    action()


def refuse_with(error):
    def refuse(*_):
        raise error

    return refuse


# -- after a quiet time ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("meets", ["its silence", "its load"])
@simulated
async def test_a_request_waits_for_a_second_reboot_although_nobody_has_seen_the_end_of_the_first(world, meets):
    _, b = await start(world, "a", "b")
    async with world.client(audit=None) as client:
        await ask(world, client)
        b.kill()
        with suppress(TimeoutError):
            await asyncio.wait_for(ask(world, client), 10)
        b.start()
        await world.until_served()
        world.skip(QUIET_SECONDS)
        await asyncio.sleep(10)
        b.kill()
        if meets == "its load":
            b.computer = replace(b.computer, load_seconds=100.0)
            b.start()
        await asyncio.sleep(5)
        async with in_background(after(35, lambda: b.process or b.start())):
            assert await ask(world, client) > 35


@simulated
async def test_after_a_power_cut_a_request_waits_for_the_machine_that_starts_last(world):
    a, b = await start(world, "a", "b")
    async with world.client(audit=None) as client:
        await ask(world, client)
        world.skip(QUIET_SECONDS)
        a.kill(), b.kill()
        a.start()
        await asyncio.sleep(45)
        async with in_background(after(15, b.start)):
            assert await ask(world, client) < 25


@simulated
async def test_an_idle_clients_first_unanswered_refresh_does_not_make_it_forget_the_swarm(world):
    """The client's only seed is gone for good, and its own link is down as it asks again."""
    a, *_ = await start(world, "a", "a2", "b")
    async with world.client(audit=None) as client:
        await ask(world, client)
        a.kill()
        world.skip(QUIET_SECONDS)
        await asyncio.sleep(10)
        world.network.partition([world.laptop])
        async with in_background(after(20, world.network.heal)):
            assert await ask(world, client) < 35


@simulated
async def test_a_request_waits_for_a_stage_that_has_moved_since_it_last_served_this_client(world):
    a, b = await start(world, "a", "b")
    async with world.client(audit=None) as client:
        await ask(world, client)
        for machine, layers in ((a, "0:1"), (b, "1:4")):
            machine.kill()
            machine.start(*world.models.values(), layers=layers)
        await world.until_served()
        await b.stop()
        async with in_background(after(30, b.start)):
            assert await ask(world, client) > 30


# -- links -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("breaks_after", [2.0, 0.0], ids=["in an answer", "as a turn begins"])
@simulated
async def test_a_request_outlasts_the_loss_of_the_only_link_between_two_stages(world, breaks_after):
    a, b = await start(world, "a", "b")
    async with world.client(audit=None) as client:
        await ask(world, client)
        lanes, reasons, rows = count_lanes(world), [], b.computed_rows
        breaking = after(breaks_after, lambda: world.network.break_links([(a, b)]))
        async with in_background(breaking), in_background(after(120, world.network.heal)):
            assert await ask(world, client, tokens=40, on_wait=reasons.append) < 120 + 20
    assert lanes.total() < 80
    assert b.computed_rows - rows < len(PROMPT) + 40 + 5, "nothing is prefilled again"
    assert (bool(reasons[0]), reasons[-1]) == (True, None)


@pytest.mark.parametrize(
    ("fault", "named"),
    [("link", r"on the link from a \(layers 0:2\) to b \(layers 2:4\)"), ("hang", r"b \(layers 2:4\) answers calls but")],
)
@simulated
async def test_the_final_error_names_the_link_or_the_machine(world, fault, named):
    a, b = await start(world, "a", "b")
    async with world.client(audit=None, timeout=60) as client:
        breaking = after(2, b.hang if fault == "hang" else lambda: world.network.break_links([(a, b)]))
        async with in_background(breaking):
            with pytest.raises(NoPeers, match=named):
                await ask(world, client, tokens=40)


@simulated
async def test_a_link_that_has_never_worked_fails_a_request_soon(world):
    a, b = await start(world, "a", "b")
    async with world.client(audit=None) as client:
        world.network.break_links([(a, b)])
        await asyncio.sleep(40)
        with pytest.raises(DsdError, match=r"\(layers \d:\d\)"):
            await asyncio.wait_for(ask(world, client), 90)


# -- strikes -----------------------------------------------------------------------------------------------------------


@simulated
async def test_a_callers_next_request_avoids_a_hung_stage_until_the_strike_expires(world):
    _, b, _ = await start(world, "a", "b", "b2")
    async with world.client(audit=None, keep=False) as client:
        lanes = count_lanes(world)
        b.hang()
        assert await ask(world, client) > 10
        assert await ask(world, client) < 2
        b.recover()
        await ask(world, client, caller="another")
        await asyncio.sleep(60)
        await ask(world, client)
    assert lanes == {"a-b": 3, "a-b2": 2}


@simulated
async def test_a_standby_lane_shares_no_stage_to_avoid_an_earlier_requests_hang(world):
    _, _, b, _ = await start(world, "a", "a2", "b", "b2")
    async with world.client(audit=None, keep=False) as client:
        b.hang()
        await ask(world, client)
        b.recover()
        lanes = count_lanes(world)
        await ask(world, client, tokens=20, standby=1)
    assert sorted(name for route in lanes for name in route.split("-")) == ["a", "a2", "b", "b2"]


@simulated
async def test_a_standby_lane_avoids_an_earlier_requests_hang_if_it_need_share_no_stage(world):
    _, _, b, _ = await start(world, "a", "a2", "b", "b2")
    [model], far = world.models.values(), world.add("b3", replace(COMPUTER, link_seconds=0.02))
    far.start(model, layers="2:4")
    await world.until(lambda: far.served)
    await world.until_served()
    async with world.client(audit=None, keep=False) as client:
        b.hang()
        await ask(world, client)
        lanes = count_lanes(world)
        await ask(world, client, tokens=20, standby=1)
        b.recover()
    assert sorted(name for route in lanes for name in route.split("-")) == ["a", "a2", "b2", "b3"]


@simulated
async def test_a_lasting_hang_delays_only_the_first_two_of_four_chats_that_are_over_a_minute_apart(world):
    _, b, _ = await start(world, "a", "b", "b2")
    async with world.client(audit=None, keep=False) as client:
        b.hang()
        are_delayed = []
        for _ in range(4):
            are_delayed.append(await ask(world, client) > 5)
            world.skip(60)
            await asyncio.sleep(5)
    assert are_delayed == [True, True, False, False]


@simulated
async def test_a_hang_in_a_prefill_is_noticed_as_soon_whenever_the_stage_checks_its_own_health(world):
    _, b, _ = await start(world, "a", "b", "b2")
    async with world.client(audit=None, keep=False) as client:
        for idle_seconds in range(1, 40, 6):
            await ask(world, client, caller="another")
            await asyncio.sleep(idle_seconds)
            b.hang()
            assert await ask(world, client, caller=str(idle_seconds)) < STALL_SECONDS + 5
            b.recover()
            await asyncio.sleep(3)


@simulated
async def test_a_prompt_that_crashes_every_stage_ends_at_the_timeout_and_costs_other_callers_nothing(world, monkeypatch):
    await start(world, "a", "b", "b2")
    forward = FakeSpan._forward

    def crash_on_x(span, rows):
        if span.ends and ord("x") in rows.tokens[:1]:
            raise PeerLost("llama.cpp ended (GGML_ASSERT)", "open the session again")
        return forward(span, rows)

    monkeypatch.setattr(FakeSpan, "_forward", crash_on_x)
    monkeypatch.setattr("dsd_node.stage.scheduler.log.error", lambda *_: None)
    async with world.client(audit=None, keep=False) as client:
        lanes = count_lanes(world)
        with pytest.raises(NoPeers, match=r"within 60 s: .*GGML_ASSERT"):
            await asyncio.wait_for(ask(world, client, list(b"xyz")), 70)
        assert lanes.total() < 80
        lanes.clear()
        await ask(world, client, caller="another")
    assert lanes == {"a-b": 1}


@simulated
async def test_a_prompt_that_crashes_a_backend_is_given_up_although_each_reload_looks_like_a_hang(world, monkeypatch):
    _, b = await start(world, "a", "b")
    forward, crashes, loop = FakeSpan._forward, [], asyncio.get_running_loop()

    def crash_on_x(span, rows):
        if span.ends and ord("x") in rows.tokens[:1]:
            b.hang()
            crashes.append(loop.call_later(15, b.recover))
            raise PeerLost("llama.cpp ended (GGML_ASSERT)", "open the session again")
        return forward(span, rows)

    monkeypatch.setattr(FakeSpan, "_forward", crash_on_x)
    monkeypatch.setattr("dsd_node.stage.scheduler.log.error", lambda *_: None)
    async with world.client(audit=None, keep=False) as client:
        await ask(world, client)
        with pytest.raises(NoPeers, match="within 60 s"):
            await asyncio.wait_for(ask(world, client, list(b"xyz")), 100)
    assert len(crashes) <= 7


@simulated
async def test_a_last_stage_that_refuses_one_upstream_is_tried_with_another(world):
    *_, b = await start(world, "a", "a2", "b")
    async with world.client(audit=None) as client:
        lanes, reserve, refuse = count_lanes(world), b.span.reserve, refuse_with(Refused("it takes no frames from that peer"))
        b.span.reserve = lambda *given: (reserve if lanes["a2-b"] else refuse)(*given)
        await ask(world, client)
    assert lanes == {"a-b": 1, "a2-b": 1}


@pytest.mark.parametrize("call", ["score", "generate"])
@simulated
async def test_a_request_ends_at_the_timeout_if_a_backend_always_lacks_memory(world, monkeypatch, call):
    await start(world, "a", "b")
    forward, full = FakeSpan._forward, refuse_with(OutOfCapacity("no memory", retry_after=1.0))
    monkeypatch.setattr(FakeSpan, "_forward", lambda span, rows: full() if span.ends else forward(span, rows))
    monkeypatch.setattr("dsd_node.stage.scheduler.log.error", lambda *_: None)
    async with world.client(audit=None, keep=False, timeout=10) as client:
        lanes = count_lanes(world)
        with pytest.raises(NoPeers, match=r"within 10 s: .*no memory"):
            await asyncio.wait_for(getattr(client, call)(list(b"xyzxyz")), 12)
    assert lanes.total() < 15


# -- standby lanes and wakes -------------------------------------------------------------------------------------------


@simulated
async def test_a_standby_lane_is_opened_once_on_a_warm_pipeline_that_returns(world):
    _, b, _ = await start(world, "a", "b", "b2")
    async with world.client(audit=None) as client:
        await ask(world, client, LONG, 1)
        b.kill()
        await asyncio.sleep(60)
        lanes = count_lanes(world)
        async with in_background(after(65, b.start)):
            await ask(world, client, LONG + PROMPT, 100, standby=1)
    assert lanes == {"a-b2": 1, "a-b": 1}


async def unload(world, machine, load_seconds):
    control.ask(machine.data_dir, control.Reload(None, idle_unload_seconds=10))
    await world.until(lambda: machine.state == "unloaded")
    machine.computer = replace(machine.computer, load_seconds=load_seconds)


@simulated
async def test_a_request_stays_with_a_node_that_wakes_quickly(world):
    _, b, b2 = await start(world, "a", "b", "b2")
    async with world.client(audit=None) as client:
        await unload(world, b, load_seconds=3.0)
        assert await ask(world, client) < 3 + 3
        assert b2.computed_rows == 0
        await world.until(lambda: b.state == "unloaded", 30)


@simulated
async def test_a_request_turns_from_an_overdue_wake_to_a_replica_and_says_why_it_has_waited(world):
    _, b, _ = await start(world, "a", "b", "b2")
    async with world.client(audit=None) as client:
        await unload(world, b, load_seconds=80.0)
        lanes, reasons = count_lanes(world), []
        assert await ask(world, client, on_wait=reasons.append) < WAKE_WAIT_SECONDS + 3
    assert lanes == {"a-b": 1, "a-b2": 1}
    assert ("b (layers 2:4) is loading after an idle time" in reasons[0], reasons[-1]) == (True, None)


async def restart_and_unload(world, machine, load_seconds):
    machine.kill()
    machine.computer = replace(machine.computer, load_seconds=load_seconds)
    machine.start()
    await world.until(lambda: machine.served)
    await world.until_served()
    await unload(world, machine, load_seconds)


@simulated
async def test_a_node_that_loads_slowly_is_not_woken_beside_a_loaded_replica(world):
    _, b, _ = await start(world, "a", "b", "b2")
    await restart_and_unload(world, b, load_seconds=20.0)
    async with world.client(audit=None) as client:
        lanes = count_lanes(world)
        assert await ask(world, client) < 2
    assert (lanes, b.state) == ({"a-b2": 1}, "unloaded")


@simulated
async def test_a_request_wakes_only_one_of_two_slow_replicas_and_waits_for_it(world):
    _, b, b2 = await start(world, "a", "b", "b2")
    await restart_and_unload(world, b, load_seconds=20.0)
    await restart_and_unload(world, b2, load_seconds=30.0)
    async with world.client(audit=None) as client:
        lanes = count_lanes(world)
        assert await ask(world, client) < 20 + 5
    assert (lanes, b2.state) == ({"a-b": 2}, "unloaded")
    await world.until(lambda: b.state == "unloaded", 30)


@simulated
async def test_a_request_returns_to_a_slow_wake_if_the_replica_refuses(world):
    _, b, b2 = await start(world, "a", "b", "b2")
    async with world.client(audit=None) as client:
        await unload(world, b, load_seconds=30.0)
        b2.span.reserve = refuse_with(Refused("it does not want to"))
        assert await ask(world, client) < 30 + 5


@pytest.mark.parametrize(("replicas", "load_seconds"), [(("b2",), 3.0), ((), 30.0)], ids=["with a replica", "without"])
@simulated
async def test_a_stage_that_is_banned_during_a_wake_does_not_get_the_prompt(world, replicas, load_seconds):
    a, _, b, *_ = await start(world, "a", "a2", "b", *replicas)
    async with world.client(audit=None) as client:
        await unload(world, b, load_seconds)
        lanes, rows_at_ban = count_lanes(world), []

        def ban():
            client._swarm._excluded._banned.ban(a.peer_id, "an audit")
            rows_at_ban.append(a.computed_rows)

        async with in_background(after(1, ban)):
            await ask(world, client)
    assert (lanes["a-b"], [a.computed_rows]) == (1, rows_at_ban)


@simulated
async def test_a_stage_that_always_claims_to_wake_is_passed_over(world):
    _, b, _ = await start(world, "a", "b", "b2")
    async with world.client(audit=None) as client:
        lanes, b.span.reserve = count_lanes(world), refuse_with(Refused("it wakes", code=Code.WAKING))
        assert await asyncio.wait_for(ask(world, client), 3)
    assert lanes == {"a-b": 2, "a-b2": 1}


# -- restarts ----------------------------------------------------------------------------------------------------------


@simulated
async def test_a_request_waits_for_one_machine_although_the_other_has_restarted_and_grants_no_slack_for_drafts(world):
    model = FakeModel("sim/tight", num_layers=4, layer_bytes=100 * MIB, token_bytes=MIB // 2, end_bytes=MIB)
    a, b = world.add("a", COMPUTER), world.add("b", COMPUTER)
    for machine, layers in ((a, "0:2"), (b, "2:4")):
        machine.start(model, layers=layers, memory=1024 * MIB, private=False)
        await world.until(lambda machine=machine: machine.served)
    await world.until_served()
    async with world.client(audit=None, drafter="ngram") as client:
        as_stranger = await client.context_length()
        await ask(world, client)
        await asyncio.sleep(30)
        assert await client.context_length() > as_stranger
        fit = LaneSource.fit

        async def fit_and_lose_both(source, *slack):
            await fit(source, *slack)
            a.kill()
            b.kill()

        world.patches.function(LaneSource, "fit", fit_and_lose_both)
        returns = after(5, b.start), after(60, a.start)
        await asyncio.gather(ask(world, client, LONG[: as_stranger - 20]), *returns)


# -- seeds -------------------------------------------------------------------------------------------------------------


def token_of(token, seeds):
    return replace(JoinToken.decode(token), seeds=tuple(seeds)).encode()


@pytest.mark.parametrize("fault", ["freeze", "kill"])
@simulated
async def test_a_client_turns_to_the_saved_peers_of_a_private_swarm_if_the_named_one_is_silent(world, fault):
    a, *_ = await start(world, "a", "a2", "b")
    options = {"join": [token_of(await world.join_token(), [(a.address, a.peer_id)])], "data_dir": world.directory / "client"}
    async with world.client(audit=None, **options) as client:
        await ask(world, client)
    getattr(a, fault)()
    began = time.monotonic()
    async with world.client(audit=None, **options) as client:
        await ask(world, client)
    assert time.monotonic() - began < 10


@simulated
async def test_a_new_client_finds_the_one_seed_that_answers_among_many(world):
    a, _ = await start(world, "a", "b")
    stale = [(Address(a.address.host, port), Identity.ephemeral().peer_id) for port in range(1, MAX_SEEDS)]
    join = [token_of(await world.join_token(), [*stale, (a.address, a.peer_id)])]
    for _ in range(3):  # Each asks a random sample first.
        async with world.client(audit=None, join=join) as client:
            await ask(world, client)
