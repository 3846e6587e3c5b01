"""Requests wait for a machine that has just left, for as long as that is cheaper than doing without it."""

import asyncio
import math
import time
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest

from dsd_client.gateway.config import GatewayConfig
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.models.waiting import ClientOpener
from dsd_client.gateway.protocol.errors import NotReady
from dsd_client.swarm.config import ClientConfig
from dsd_client.swarm.failover.health import Status
from dsd_client.swarm.peers.peer_list import list_stages
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints
from dsd_client.swarm.session.waiting import RequestWait
from dsd_core.errors import DsdError, NoPeers, PromptTooLong, Refused
from dsd_core.membership.departures import REMEMBER_SECONDS
from dsd_core.network.access.founder import founders_key
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.seeds import Seeds
from dsd_core.planning.absence import MAX_ABSENCE_SECONDS
from dsd_core.system.tasks import in_background
from dsd_node import control
from dsd_node.sizing import Sizing
from testbed.simulation.machine import Computer
from testbed.simulation.model import GIB, MIB, FakeModel
from testbed.simulation.world import simulated

pytestmark = pytest.mark.faults("simulation")

MODEL = FakeModel("sim/four", num_layers=4, layer_bytes=100 * MIB, token_bytes=MIB // 20, end_bytes=MIB)
COMPUTER = Computer(layer_seconds=0.05, row_share=0.25)
LONG, SHORT = list(b"the quick brown fox " * 100), list(b"abc")
PREFILL_SECONDS = 58.0
"""The time that the pipeline takes for LONG and two turns."""
TOKENS = 60


class Club:
    """The stages `a` and `b`, perhaps with a slower spare for `b`, and a conversation."""

    def __init__(self, world, client, prompt):
        self.world, self.client, self.prompt = world, client, list(prompt)
        self.a, self.b, self.spare = map(world.machines.get, ("a", "b", "spare"))
        self.reasons, self.progress, self.positions, self.tokens = [], [], [], []

    def rows(self):
        return sum(machine.computed_rows for machine in self.world.machines.values())

    async def turn(self, tokens=TOKENS):
        """Return the seconds that a turn takes, and check its answer."""
        began, self.tokens = time.monotonic(), []
        options = {"on_wait": self.reasons.append, "on_prefill": lambda *told: self.progress.append((len(self.tokens), *told))}
        async for chunk in self.client.stream(self.prompt, max_new_tokens=tokens, on_queue=self.positions.append, **options):
            self.tokens += [token.id for token in chunk.tokens]
        assert self.tokens == MODEL.answer(self.prompt, tokens)
        self.prompt += [*self.tokens, *b" and "]
        return time.monotonic() - began

    async def disturbed(self, event, *, in_answer=True):
        """Return the seconds of a turn during which `event` begins, and the rows that were computed again."""
        rows, self.tokens, self.reasons = self.rows(), [], []

        async def disturb():
            await self.world.until(lambda: len(self.tokens) >= 5 or not in_answer)
            await event

        disturbing = asyncio.create_task(disturb())
        try:
            await asyncio.sleep(0 if in_answer else 2.5)
            return await self.turn(), self.rows() - rows - 2 * TOKENS
        finally:
            disturbing.cancel()
            await asyncio.wait([disturbing])

    async def cut(self, machine, seconds=math.inf):
        self.world.network.partition([machine])
        await asyncio.sleep(min(seconds, 3600))
        self.world.network.heal()

    async def reboot(self, machine, seconds, *, is_announced=False):
        await machine.stop() if is_announced else machine.kill()
        await asyncio.sleep(seconds)
        machine.start()

    async def flap(self, machine, down=12.0, up=1.5):
        while True:
            await self.cut(machine, down)
            await asyncio.sleep(up)

    async def hang(self, machine):
        """Let it answer probes, but compute nothing."""
        machine.slowdown = 1e5

    async def kill(self, machine):
        machine.kill()


@asynccontextmanager
async def club_of(world, *, has_spare=False, prompt=LONG, usual=COMPUTER, **options):
    world.max_callbacks *= 3
    for name, layers in {"a": "0:2", "b": "2:4", **({"spare": "2:4"} if has_spare else {})}.items():
        machine = world.add(name, replace(usual, link_seconds=0.005) if name == "spare" else usual)
        machine.start(MODEL, layers=layers, prefix_cache_disk_bytes=GIB, sizing=Sizing(context_length=3000, sessions=1))
        await world.until(lambda machine=machine: machine.served)
    await world.until_served()
    async with world.client(audit=None, **options) as client:
        club = Club(world, client, prompt)
        club.usual_seconds = min(await club.turn(), await club.turn())
        assert club.b.computed_rows > len(prompt)
        await asyncio.sleep(40)  # The stages write it to their disks.
        yield club


# -- with a spare ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("in_answer", [True, False], ids=["in an answer", "as a turn begins"])
@pytest.mark.parametrize("event", ["blip", "own link", "reboot", "stop and start"])
@simulated
async def test_an_absence_that_is_shorter_than_a_prefill_costs_no_rows(world, event, in_answer):
    async with club_of(world, has_spare=True) as club:
        events = {
            "blip": lambda: club.cut(club.b, 25),
            "own link": lambda: club.cut(world.laptop, 100),
            "reboot": lambda: club.reboot(club.b, 15),
            "stop and start": lambda: club.reboot(club.b, 10, is_announced=True),
        }
        _, rows_again = await club.disturbed(events[event](), in_answer=in_answer)
    assert (rows_again < 300, club.spare.computed_rows) == (True, 0)


@simulated
async def test_a_final_absence_costs_at_most_twice_the_prefill_which_shows_its_progress(world):
    async with club_of(world, has_spare=True) as club:
        seconds, _ = await club.disturbed(club.cut(club.b))
    assert 1.5 * PREFILL_SECONDS < seconds - club.usual_seconds < 1.8 * PREFILL_SECONDS
    assert any(reason and "b (layers 2:4)" in reason for reason in club.reasons)
    assert club.reasons[-1] is None
    done = [done for tokens, done, total in club.progress if tokens and total > len(LONG)]
    assert (len(set(done)) > 2, done) == (True, sorted(done))


@simulated
async def test_a_warm_pipeline_that_returns_during_the_cold_prefill_serves(world):
    async with club_of(world, has_spare=True) as club:
        seconds, _ = await club.disturbed(club.cut(club.b, 55))
    assert 0 < club.spare.computed_rows < len(LONG)
    assert seconds - club.usual_seconds < 55 + 15


@simulated
async def test_a_warm_pipeline_also_serves_again_if_it_was_given_up_before_any_probe_missed_it(world):
    async with club_of(world, has_spare=True, usual=Computer(layer_seconds=0.05, row_share=0.002)) as club:
        club.spare.slowdown = 60.0
        seconds, _ = await club.disturbed(club.cut(club.b, 10))
    assert seconds - club.usual_seconds < 10 + 12


@simulated
async def test_a_warm_pipeline_that_is_back_serves_although_it_looks_slower_and_half_the_prefill_is_done(world):
    async with club_of(world, has_spare=True, usual=Computer(layer_seconds=0.05, row_share=0.002)) as club:
        club.spare.slowdown = 60.0

        async def return_on_a_slow_link():
            world.network.partition([club.b])
            await world.until(lambda: any(tokens and len(LONG) / 2 + 150 < done for tokens, done, _ in club.progress))
            club.b.computer = replace(club.b.computer, link_seconds=0.4)
            world.network.heal()

        await club.disturbed(return_on_a_slow_link())
    assert len(LONG) / 2 < club.spare.computed_rows < len(LONG)


@simulated
async def test_a_request_that_waits_only_for_its_own_stalled_session_is_told_of_no_queue(world):
    async with club_of(world, has_spare=True, usual=Computer(600 * MIB, layer_seconds=0.05, row_share=0.002)) as club:
        assert (await club.a.describe()).max_session_tokens < 2 * len(LONG)
        await club.disturbed(club.cut(club.b, 10))
    assert (club.spare.computed_rows > 0, club.positions) == (True, [])


@pytest.mark.parametrize(("event", "seconds"), [("kill", 1.5), ("cut", 4.5), ("hang", 4.5)])
@simulated
async def test_a_short_conversation_fails_over_at_once(world, event, seconds):
    async with club_of(world, has_spare=True, prompt=SHORT) as club:
        club.prompt = list(b"new")
        taken, _ = await club.disturbed(getattr(club, event)(club.b))
    assert taken - club.usual_seconds < seconds


@simulated
async def test_a_stage_that_hangs_before_the_first_round_is_replaced_within_seconds(world):
    async with club_of(world, has_spare=True, prompt=SHORT) as club:
        club.prompt = list(b"new")
        taken, _ = await club.disturbed(club.hang(club.b), in_answer=False)
    assert taken - club.usual_seconds < 15, "its node sends keepalives for the first ten seconds of a prefill pass"


@simulated
async def test_a_stage_that_prefills_far_slower_than_predicted_is_kept(world):
    async with club_of(world, has_spare=True, prompt=SHORT) as club:
        club.b.slowdown, club.prompt = 3.0, LONG
        predicted = len(LONG) * 2 * COMPUTER.layer_seconds * COMPUTER.row_share  # for the two layers of b
        assert await club.turn(4) > 3 * predicted
    assert club.spare.computed_rows == 0


@pytest.mark.parametrize("event", ["flap", "hang"])
@simulated
async def test_a_machine_that_flaps_or_hangs_holds_a_request_no_longer_than_one_that_is_gone(world, event):
    async with club_of(world, has_spare=True) as club:
        seconds, _ = await club.disturbed(getattr(club, event)(club.b))
    assert seconds - club.usual_seconds < 1.8 * PREFILL_SECONDS


@simulated
async def test_a_paused_machine_is_replaced_at_once(world):
    async with club_of(world, has_spare=True) as club:
        club.b.pause()
        await world.until(lambda: club.b.state == "paused")
        assert await club.turn() - club.usual_seconds < 1.2 * PREFILL_SECONDS


@simulated
async def test_an_explicit_timeout_leaves_time_for_the_failover(world):
    async with club_of(world, has_spare=True, timeout=20) as club:
        seconds, _ = await club.disturbed(club.kill(club.b))
    assert seconds - club.usual_seconds < 10 + 1.2 * PREFILL_SECONDS


@pytest.mark.parametrize("days", [0, 3])
@simulated
async def test_a_restarted_client_finds_a_conversation_on_the_slower_replica(world, days):
    options = {"audit": None, "data_dir": world.directory / "client"}
    async with club_of(world, has_spare=True, prompt=SHORT) as club, world.client(**options) as first:
        club.client, club.prompt = first, list(LONG)
        club.b.kill()
        await club.turn(4)
        club.b.start()
        await asyncio.sleep(40)
    world.skip(days * 86_400)
    await asyncio.sleep(60)
    async with world.client(**options) as club.client:
        rows = club.b.computed_rows
        assert await club.turn(4) < PREFILL_SECONDS / 10
    assert club.b.computed_rows == rows


@pytest.mark.parametrize(("write_seconds", "is_kept"), [(1.5, True), (30.0, False)])
@simulated
async def test_conversations_that_evict_each_other_in_quick_succession_wait_briefly_for_the_disk(world, write_seconds, is_kept):
    disk = len(LONG) * 2 * MODEL.token_bytes / write_seconds
    async with club_of(world, prompt=SHORT, usual=Computer(600 * MIB, 0.001, 0.002, disk_bytes_per_second=disk)) as club:
        prompts, seconds = [[first, *LONG] for first in b"xyz"], []
        for prompt in prompts:
            club.prompt = prompt
            seconds.append(await club.turn(4))
        await asyncio.sleep(100)
        club.prompt, rows = prompts[1], club.rows()
        await club.turn(4)
    assert (club.rows() - rows < len(LONG) / 4) == is_kept
    assert max(seconds) < seconds[0] + 5


# -- without a spare ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("in_answer", [True, False], ids=["in an answer", "as a turn begins"])
@pytest.mark.parametrize("event", ["cut", "reboot"])
@simulated
async def test_a_request_outlasts_an_absence_of_nine_minutes_and_names_the_machine(world, event, in_answer):
    async with club_of(world) as club:
        seconds, rows_again = await club.disturbed(getattr(club, event)(club.b, 540), in_answer=in_answer)
    assert (seconds - club.usual_seconds < 540 + 20, rows_again < 300) == (True, True)
    assert ("b (layers 2:4)" in club.reasons[0], club.reasons[-1]) == (True, None)


@pytest.mark.parametrize("in_answer", [True, False], ids=["in an answer", "as a turn begins"])
@pytest.mark.parametrize(("given", "limit"), [(None, MAX_ABSENCE_SECONDS), (90, 90)])
@simulated
async def test_the_wait_ends_after_ten_minutes_or_at_an_explicit_timeout(world, given, limit, in_answer):
    async with club_of(world, prompt=SHORT, timeout=given) as club:
        began = time.monotonic()
        with pytest.raises(DsdError, match=r"b \(layers 2:4\) stopped answering"):
            await club.disturbed(club.kill(club.b), in_answer=in_answer)
        assert time.monotonic() - began == pytest.approx(limit, abs=10)
        if given is None:
            with pytest.raises(DsdError):
                async with asyncio.timeout(5):
                    await club.turn()


@pytest.mark.parametrize("advances", [True, False], ids=["a slow download", "a stalled load"])
@simulated
async def test_a_request_outlasts_ten_minutes_while_the_replacements_download_advances(world, advances):
    async with club_of(world, prompt=SHORT) as club:
        club.b.kill()
        await asyncio.sleep(30)
        slow = {"download_bytes_per_second": 2 * MODEL.layer_bytes / 800} if advances else {"load_seconds": 1e4}
        world.add("new", replace(COMPUTER, **slow)).start(MODEL, layers="2:4")
        began = time.monotonic()
        if advances:
            assert await club.turn(4) > 800
        else:
            with pytest.raises(DsdError, match="still loading"):
                await club.turn(4)
            assert time.monotonic() - began < MAX_ABSENCE_SECONDS + 90


async def keep_crashing(machine):
    """Let it die whenever it has loaded for a while."""
    while True:
        await asyncio.sleep(50)
        machine.kill()
        await asyncio.sleep(15)
        machine.start()


@pytest.mark.parametrize("event", ["trickles", "keeps crashing"])
@simulated
async def test_a_replacement_that_will_never_serve_holds_a_request_no_longer_than_a_stalled_one(world, event):
    async with club_of(world, prompt=SHORT) as club:
        club.b.kill()
        await asyncio.sleep(30)
        new = world.add("new", replace(COMPUTER, download_bytes_per_second=2 * MODEL.layer_bytes / 50_000))
        new.start(MODEL, layers="2:4")
        async with in_background(keep_crashing(new) if event == "keeps crashing" else asyncio.sleep(0)):
            with pytest.raises(DsdError):
                await asyncio.wait_for(club.turn(4), MAX_ABSENCE_SECONDS + 150)


@simulated
async def test_a_request_for_a_feature_that_the_stages_lack_does_not_wait_for_a_pending_move(world, monkeypatch):
    async with club_of(world, prompt=SHORT) as club:
        swarm, shape = club.client._swarm, club.client.target.shape
        monkeypatch.setattr(swarm.stages.health, "repair_seconds_left", lambda *_: MAX_ABSENCE_SECONDS)
        wait, unmet = RequestWait(swarm, shape, 60.0, math.inf), RouteConstraints(llguidance="0.0.1")
        with pytest.raises(Refused, match="llguidance"):
            await asyncio.wait_for(wait.outlast(partial(swarm.pipeline, shape, unmet), unmet), 5)
        too_long = RouteConstraints(tokens=10**9)
        with pytest.raises(TimeoutError):  # A move may lengthen the context.
            await asyncio.wait_for(wait.outlast(partial(swarm.pipeline, shape, too_long), too_long), 30)


@simulated
async def test_a_machine_that_flaps_holds_a_request_for_ten_minutes_at_most(world):
    async with club_of(world, prompt=SHORT) as club:
        flapping, began = asyncio.create_task(club.flap(club.b, 50, 6)), time.monotonic()
        with pytest.raises(NoPeers):
            await club.turn(2000)
        served_seconds = len(club.tokens) * club.usual_seconds / TOKENS
        assert time.monotonic() - began - served_seconds < MAX_ABSENCE_SECONDS + 15
        flapping.cancel()


@simulated
async def test_a_paused_machine_is_not_waited_for(world):
    async with club_of(world, prompt=SHORT) as club:
        club.b.pause()
        await world.until(lambda: club.b.state == "paused")
        with pytest.raises(DsdError, match="paused"):
            async with asyncio.timeout(5):
                await club.turn()


async def refuse_a_turn_and_resume(world, club):
    club.b.pause()
    await world.until(lambda: club.b.state == "paused")
    with pytest.raises(DsdError, match="paused"):
        await club.turn()
    club.b.resume()


@pytest.mark.rotating
@pytest.mark.parametrize("quiet_seconds", [0, 20, 200])
@pytest.mark.parametrize("asks_after", [1.5, 20])
@simulated
async def test_a_machine_that_was_paused_is_waited_for_once_it_has_resumed(world, quiet_seconds, asks_after):
    async with club_of(world, prompt=SHORT) as club:
        await refuse_a_turn_and_resume(world, club)
        await world.until(lambda: club.b.state == "ready")
        await asyncio.sleep(3 + quiet_seconds)
        world.network.partition([club.b])
        asyncio.get_running_loop().call_later(100, world.network.partition, [])
        await asyncio.sleep(asks_after)
        assert await club.turn() > 100 - asks_after


@pytest.mark.parametrize("quiet_seconds", [90, 900])
@simulated
async def test_an_old_pause_fails_no_request_while_no_peer_can_confirm_it(world, quiet_seconds):
    async with club_of(world, prompt=SHORT) as club:
        await refuse_a_turn_and_resume(world, club)
        await asyncio.sleep(quiet_seconds)
        for machine in (club.a, club.b):
            machine.kill()
            asyncio.get_running_loop().call_later(100, machine.start)
        assert await club.turn() > 100


@pytest.mark.parametrize("event", ["pause", "kill"])
@simulated
async def test_a_request_stops_waiting_once_a_peer_confirms_an_old_absence(world, event):
    async with club_of(world, prompt=SHORT) as club:
        getattr(club.b, event)()
        await asyncio.sleep(MAX_ABSENCE_SECONDS + 60)
        with pytest.raises(DsdError):
            await club.turn()
        await asyncio.sleep(90)
        world.network.partition([club.a, club.b])
        asyncio.get_running_loop().call_later(20, world.network.partition, [])
        with pytest.raises(DsdError, match="layers 2:4"):
            await asyncio.wait_for(club.turn(), 60)


async def founder_and_guest(world):
    """Start the stages `a` and `b`, and return the founder's ledger and `b`, which has an invitation."""
    founder = world.add("a", COMPUTER)
    founder.start(MODEL, layers="0:2")
    seeds = Seeds.parse([await world.join_token()])
    ledger = Ledger(founder.data_dir, *founders_key(founder.data_dir, seeds.secret), seeds.secret)
    guest = world.add("b", COMPUTER)
    token = JoinToken(((founder.address, founder.peer_id),), seeds.swarm, seeds.secret, ledger.invite("b", may_serve=True))
    guest.start(MODEL, layers="2:4", join=[token.encode()])
    await world.until_served()
    return ledger, guest


@simulated
async def test_the_wait_for_a_machine_ends_when_it_is_revoked(world):
    ledger, guest = await founder_and_guest(world)
    async with world.client() as client:
        guest.kill()
        request = asyncio.create_task(client.generate(SHORT, max_new_tokens=2))
        await asyncio.sleep(30)
        assert not request.done()
        ledger.revoke(["b"])
        with pytest.raises(DsdError):
            await asyncio.wait_for(request, 30)
    async with await world.channel_to(world.machines["a"]) as channel:
        listed = await list_stages(channel, "", Seeds.parse([await world.join_token()]).swarm)
    assert listed.departed == (), "its node had removed it before the revocation"


@simulated
async def test_a_new_client_waits_for_an_absent_machine_although_somebody_else_is_revoked(world):
    ledger, guest = await founder_and_guest(world)
    ledger.invite("ann", may_serve=False)
    ledger.revoke(["ann"])
    guest.kill()
    await asyncio.sleep(60)
    asyncio.get_running_loop().call_later(100, guest.start)
    async with world.client() as client:
        assert len((await client.generate(SHORT, max_new_tokens=2)).token_ids) == 2


@simulated
async def test_a_revoked_client_is_told_so_instead_of_waiting(world):
    founder = world.add("a", COMPUTER)
    founder.start(MODEL, layers="0:2")
    seeds = Seeds.parse([await world.join_token()])
    ledger = Ledger(founder.data_dir, *founders_key(founder.data_dir, seeds.secret), seeds.secret)
    world.add("b", COMPUTER).start(MODEL, layers="2:4")
    await world.until_served()
    token = JoinToken(((founder.address, founder.peer_id),), seeds.swarm, seeds.secret, ledger.invite("ann", may_serve=False))
    async with world.client(join=[token.encode()]) as client:
        world.machines["b"].kill()
        request = asyncio.create_task(client.generate(SHORT, max_new_tokens=2))
        await asyncio.sleep(30)
        ledger.revoke(["ann"])
        with pytest.raises(Refused, match="revoked the invitation of ann"):
            await asyncio.wait_for(request, 90)


@pytest.mark.parametrize("is_announced", [False, True], ids=["power cut", "stop"])
@simulated
async def test_a_client_that_opens_during_an_absence_waits_and_names_the_machine(world, caplog, is_announced):
    async with club_of(world, prompt=SHORT) as club:
        rebooting = asyncio.create_task(club.reboot(club.b, 200, is_announced=is_announced))
    await asyncio.sleep(20)
    with pytest.raises(DsdError, match=r"b \(layers 2:4\)"):
        async with asyncio.timeout(30), world.client(timeout=10):
            pass
    caplog.clear()
    async with world.client() as club.client:
        await club.turn(4)
    await rebooting
    assert "waiting: b (layers 2:4)" in caplog.text


@simulated
async def test_an_idle_client_still_tries_a_stage_that_a_restarted_node_does_not_list_yet(world, monkeypatch):
    async with club_of(world, prompt=SHORT) as club:
        await asyncio.sleep(2 * MAX_ABSENCE_SECONDS)
        roster = club.client._swarm.roster
        listed = roster.discovery.stages

        async def without_b(*given, **options):
            return (await listed(*given, **options)).filtered(lambda record: record.peer != club.b.peer_id)

        monkeypatch.setattr(roster.discovery, "stages", without_b)
        assert await club.turn() < 2 * club.usual_seconds


@pytest.mark.parametrize("event", ["cut", "reboot"])
@simulated
async def test_a_waiting_request_keeps_the_other_stages_from_unloading(world, event):
    async with club_of(world, prompt=SHORT) as club:
        control.ask(club.a.data_dir, control.Reload(None, idle_unload_seconds=30))
        await asyncio.sleep(5)
        await club.turn(4)
        loads = len(club.a.loads)
        await club.disturbed(getattr(club, event)(club.b, 200), in_answer=False)
        assert len(club.a.loads) == loads


@simulated
async def test_a_request_waits_for_a_machine_that_reboots_while_it_wakes(world):
    async with club_of(world, prompt=SHORT) as club:
        control.ask(club.b.data_dir, control.Reload(None, idle_unload_seconds=30))
        await world.until(lambda: club.b.state == "unloaded")
        request = asyncio.create_task(club.turn(4))
        stages = club.client._swarm.stages.health.stages.values()
        await world.until(lambda: any(each.status is Status.WAKING for each in stages))
        await club.reboot(club.b, 200)
        assert await request > 200


@simulated
async def test_a_waiting_request_can_be_cancelled_and_then_probes_no_more(world):
    async with club_of(world, prompt=SHORT) as club:
        club.b.kill()
        request = asyncio.create_task(club.turn())
        await world.until(lambda: club.reasons)
        request.cancel()
        await asyncio.wait([request], timeout=1)
        assert request.cancelled()
        await asyncio.sleep(15)
        assert not club.client._swarm._watching


async def large_and_small(world):
    """Start two machines that each serve the whole model. Only the first has KV cache for LONG."""
    large, small = world.add("large", Computer()), world.add("small", Computer(500 * MIB, 0.02))
    for machine in (large, small):
        machine.start(MODEL, layers="0:4", sizing=Sizing(context_length=200, sessions=1))
        await world.until(lambda machine=machine: machine.served)
    await world.until_served()
    assert (await small.describe()).max_session_tokens < len(LONG)
    return large, small


@simulated
async def test_a_prompt_that_fitted_waits_for_the_larger_machine_and_is_never_called_too_long(world):
    large, _ = await large_and_small(world)
    async with world.client() as client:
        context = await client.context_length()
        large.kill()
        await asyncio.sleep(3)
        request = asyncio.create_task(client.generate(LONG, max_new_tokens=2))
        await asyncio.sleep(100)
        assert (await client.context_length(), request.done()) == (context, False)
        assert len((await asyncio.wait_for(client.generate(SHORT, max_new_tokens=2), 5)).token_ids) == 2
        large.start()
        assert list((await request).token_ids) == MODEL.answer(LONG, 2)

        large.kill()
        await asyncio.sleep(3)
        with pytest.raises(NoPeers, match=f"of its usual {context} tokens, since large"):
            await client.generate(LONG, max_new_tokens=2)
        limit = await client.context_length()
        assert limit < len(LONG)
        assert isinstance(client.outage_behind(PromptTooLong.of(len(LONG), limit)), NoPeers)
        assert client.outage_behind(PromptTooLong.of(context, limit)) is None


async def unload(world, machine):
    """Let a machine unload its layers, which will take 30 s to load again."""
    control.ask(machine.data_dir, control.Reload(None, idle_unload_seconds=10))
    await world.until(lambda: machine.state == "unloaded")
    machine.computer = replace(machine.computer, load_seconds=30.0)


@pytest.mark.parametrize("is_known", [True, False], ids=["a client that was idle for days", "a new client"])
@simulated
async def test_a_prompt_is_not_called_too_long_while_the_larger_machine_wakes(world, is_known):
    large, _ = await large_and_small(world)
    async with world.client() as idle, world.client() as waking:
        world.skip(2 * REMEMBER_SECONDS)
        await world.until_served()
        await asyncio.sleep(30)
        await unload(world, large)
        first = asyncio.create_task(waking.generate(LONG, max_new_tokens=2))
        await asyncio.sleep(5)
        if is_known:
            assert list((await idle.generate(LONG, max_new_tokens=2)).token_ids) == MODEL.answer(LONG, 2)
        else:
            async with world.client() as new:
                with pytest.raises(NoPeers, match="until its machines have loaded"):
                    await new.generate(LONG, max_new_tokens=2)
        assert list((await first).token_ids) == MODEL.answer(LONG, 2)


@simulated
async def test_a_wake_does_not_change_the_context_length_that_a_stage_has_stated(world):
    large, small = world.add("large", Computer(700 * MIB)), world.add("small", Computer(500 * MIB, 0.02))
    for machine, options in ((large, {}), (small, {"peer_share": 1.0})):
        machine.start(MODEL, layers="0:4", sizing=Sizing(context_length=200, sessions=1), **options)
        await world.until(lambda machine=machine: machine.served)
    await world.until_served()
    await asyncio.sleep(30)
    async with world.client(audit=None) as client:
        context = await client.context_length()
        await unload(world, large)
        waking = asyncio.create_task(client.generate(LONG[: context - 10], max_new_tokens=2))
        await asyncio.sleep(5)
        assert await client.context_length() == context
        with pytest.raises(PromptTooLong):
            await asyncio.wait_for(client.generate(LONG[: context + 10], max_new_tokens=2), 5)
        assert len((await waking).token_ids) == 2


@asynccontextmanager
async def stranded(world, **options):
    """Yield a client whose public node has just left, and a prompt that needs the full quota of the node that remains."""
    large, small = world.add("large", Computer()), world.add("small", Computer(500 * MIB, 0.02))
    for machine in (large, small):
        machine.start(MODEL, private=False, layers="0:4", sizing=Sizing(context_length=200, sessions=1))
        await world.until(lambda machine=machine: machine.served)
    await world.until_served()
    prompt = LONG[: (await small.describe()).max_session_tokens + 10]
    async with world.client(audit=None, **options) as client:
        await client.generate(prompt, max_new_tokens=2)
        assert small.computed_rows == 0
        large.kill()
        await asyncio.sleep(3)
        yield client, prompt


@pytest.mark.parametrize("times_out", [False, True], ids=["at once", "after a first session has timed out"])
@simulated
async def test_a_prompt_that_needs_the_full_quota_of_a_public_node_is_answered(world, monkeypatch, times_out):
    async with stranded(world) as (client, prompt):
        if times_out:
            monkeypatch.setattr("dsd_client.swarm.session.first_session.CALL_SECONDS", 0.0)
            asyncio.get_running_loop().call_later(20, monkeypatch.undo)
        answer = await asyncio.wait_for(client.generate(prompt, max_new_tokens=2), 60)
    assert list(answer.token_ids) == MODEL.answer(prompt, 2)


@simulated
async def test_a_full_quota_that_holds_only_the_prompt_is_offered_for_a_shorter_completion(world):
    async with stranded(world, timeout=30) as (client, prompt):
        with pytest.raises(PromptTooLong) as refused:
            await client.generate(prompt, max_new_tokens=len(prompt))
    assert refused.value.limit > len(prompt)


@simulated
async def test_a_download_beside_a_pipeline_that_is_too_small_holds_a_request_for_ten_minutes_at_most(world):
    large, small = await large_and_small(world)
    async with world.client() as client:
        context = await client.context_length()
        new = world.add("new", replace(small.computer, download_bytes_per_second=4 * MODEL.layer_bytes / 2000))
        new.start(MODEL, layers="0:4", sizing=Sizing(context_length=200, sessions=1))
        await asyncio.sleep(20)
        large.kill()
        await asyncio.sleep(3)
        with pytest.raises(NoPeers, match=f"of its usual {context} tokens, since large"):
            await asyncio.wait_for(client.generate(LONG, max_new_tokens=2), MAX_ABSENCE_SECONDS + 15)


@pytest.mark.parametrize("is_announced", [False, True], ids=["power cut", "stop"])
@simulated
async def test_a_restarted_client_beside_a_smaller_replica_knows_the_context_from_before_the_absence(world, is_announced):
    (large, _), options = await large_and_small(world), {"data_dir": world.directory / "client"}
    async with world.client(**options) as client:
        context = await client.context_length()
    await large.stop() if is_announced else large.kill()
    await asyncio.sleep(30)
    async with world.client(**options, join=[]) as client:
        assert await client.context_length() == pytest.approx(context, rel=0.01)
        request = asyncio.create_task(client.generate(LONG, max_new_tokens=2))
        await asyncio.sleep(30)
        large.computer = replace(large.computer, load_seconds=100.0)
        large.start()
        await asyncio.sleep(30)
        async with world.client(**options, join=[]) as during_the_load:
            with pytest.raises(NoPeers, match="until its machines have loaded"):
                await during_the_load.generate(LONG, max_new_tokens=2)
        assert list((await request).token_ids) == MODEL.answer(LONG, 2)
        assert await client.context_length() == context
    large.kill()
    await asyncio.sleep(MAX_ABSENCE_SECONDS + 10)
    async with world.client(**options, join=[]) as client:
        limit = await client.context_length()
        assert isinstance(client.outage_behind(PromptTooLong.of(len(LONG), limit)), NoPeers)
        assert client.outage_behind(PromptTooLong.of(2 * context, limit)) is None


@asynccontextmanager
async def starting_gateway(world):
    """Yield a gateway that opens its client in the background, as `serve --wait` does."""
    config = ClientConfig([await world.join_token()], drafter="none")
    gateway = Gateway(None, GatewayConfig(), config)

    async def open_client():
        gateway.open(await ClientOpener(config, gateway.wait).open(cleanup))

    async with AsyncExitStack() as cleanup, in_background(open_client()):
        await asyncio.sleep(1)
        yield gateway


@pytest.mark.parametrize("event", ["returns", "stays away", "is paused"])
@simulated
async def test_a_gateway_that_starts_during_an_absence_holds_requests_as_long_as_a_running_one(world, event):
    async with club_of(world, prompt=SHORT) as club:
        club.b.pause() if event == "is paused" else club.b.kill()
    left_at = time.monotonic()
    await asyncio.sleep(30)
    async with starting_gateway(world) as gateway:
        request = asyncio.create_task(gateway.picker.get(None))
        await asyncio.sleep(10)
        if event == "returns":
            assert "b (layers 2:4) stopped answering" in gateway.router.absence
            club.b.computer = replace(club.b.computer, load_seconds=200.0)
            club.b.start()
            assert (await request).client is gateway.client
            return
        with pytest.raises(NotReady, match=r"b \(layers 2:4\)"):
            await request
        assert time.monotonic() - left_at == pytest.approx(41 if event == "is paused" else MAX_ABSENCE_SECONDS, abs=10)
        with pytest.raises(NotReady):
            await asyncio.wait_for(gateway.picker.get(None), 0.1)


@simulated
async def test_a_machine_that_keeps_crashing_holds_a_starting_gateways_request_for_ten_minutes_at_most(world):
    async with club_of(world, prompt=SHORT) as club:
        club.b.computer = replace(club.b.computer, load_seconds=1e4)
        await club.reboot(club.b, 1)
    await asyncio.sleep(10)
    async with starting_gateway(world) as gateway, in_background(keep_crashing(club.b)):
        await world.until(lambda: gateway.router.absence)
        with pytest.raises(NotReady):
            await asyncio.wait_for(gateway.picker.get(None), MAX_ABSENCE_SECONDS + 90)


@simulated
async def test_a_node_that_starts_during_an_absence_lists_it_for_its_gateway(world):
    async with club_of(world, has_spare=True, prompt=SHORT) as club:
        club.spare.kill()
    left_at = time.time()
    await asyncio.sleep(150)
    await club.reboot(club.a, 1, is_announced=True)
    await asyncio.sleep(15)
    async with await world.channel_to(club.a) as channel:
        listed = await list_stages(channel, "", Seeds.parse([await world.join_token()]).swarm)
    assert [(each.record.machine.name, each.at) for each in listed.departed] == [("spare", pytest.approx(left_at, abs=10))]
