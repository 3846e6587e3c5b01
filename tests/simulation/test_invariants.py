"""The random runs notice planted bugs.

Each bug replaces a name of the source, and each test expects its violation. So a test fails, instead of passing for nothing,
once that name is gone or no longer matters. `test_random_runs.py` runs the same mixes without a bug.
"""

import asyncio
import math
from random import Random

import pytest

from dsd_client.swarm.failover.search import PipelineSearch
from dsd_core.errors import Refused
from dsd_core.network.access.control import AccessControl
from dsd_core.planning.absence import patience_seconds
from dsd_core.speculation.ahead.granted_run import GrantedRun
from dsd_core.speculation.ahead.node_decoder import NodeDecoder
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.system.tasks import in_background
from dsd_node.limits.admission import SessionAdmission
from testbed.simulation.links import FakeLinks
from testbed.simulation.span import FakeKvCache, FakeSpan
from testbed.simulation.world import Violation, simulate
from tests.simulation.household import MODELS, Household
from tests.simulation.invariants import Invariants
from tests.simulation.random_run import MIXES, QUICK_SEEDS, QUICK_STEPS, run_seed
from tests.simulation.users import User
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("simulation")

TWO_STAGES, THREE_MACHINES = 2, 0
"""Seeds with these households."""


def first_violation(mix):
    return next(filter(None, (run_seed(seed, QUICK_STEPS, MIXES[mix]).violation for seed in QUICK_SEEDS)), "")


def test_a_wrong_cached_prefix_on_one_stage_is_noticed(monkeypatch):
    keep = FakeSpan.keep
    monkeypatch.setattr(FakeSpan, "keep", lambda span, cache, line: keep(span, cache, line[::-1] if span.starts else line))
    assert "is not the model's" in run_seed(TWO_STAGES, 60, ["chat"]).violation


def test_a_stage_that_keeps_a_pass_with_wrong_late_inputs_is_noticed(monkeypatch):
    send = FakeLinks.send

    def send_another_token(links, target, parent, tokens, hidden):
        send(links, target, parent, tokens if hidden or parent % 8 else [tokens[0] ^ 1], hidden)

    monkeypatch.setattr(FakeLinks, "send", send_another_token)
    outcome = run_seed(TWO_STAGES, QUICK_STEPS, MIXES["late_inputs"])
    assert outcome.counts["passes with late inputs"]
    assert not outcome.violation
    monkeypatch.setattr("dsd_node.stage.late_frames._are_equal", lambda *_: True)
    assert "is not the model's" in first_violation("late_inputs")


def test_a_node_that_decodes_beyond_its_grant_is_noticed(monkeypatch):
    monkeypatch.setattr(NodeDecoder, "_is_paused", False)
    monkeypatch.setattr(GrantedRun, "renewal", lambda _: None)  # as if the client had stalled
    assert "beyond its client's grant" in first_violation("decoding_ahead")


def test_a_leaked_kv_cache_is_noticed(monkeypatch):
    close = FakeKvCache.close
    monkeypatch.setattr(FakeKvCache, "close", lambda cache: cache.capacity == 1 or close(cache))
    assert "KV cache for nobody" in run_seed(TWO_STAGES, 0).violation


def test_a_client_that_ignores_its_trust_list_is_noticed(monkeypatch):
    monkeypatch.setattr(
        "tests.simulation.users.swarm_client", lambda *given, trust=None, **options: swarm_client(*given, **options)
    )
    monkeypatch.setattr("tests.simulation.users.User.wants_to_ask", lambda user: not user.tasks)
    assert "who does not trust it" in run_seed(THREE_MACHINES, 40, ["queue_up"]).violation


def test_a_client_that_never_uses_the_prefix_cache_is_noticed(monkeypatch):
    monkeypatch.setattr(
        "tests.simulation.users.swarm_client", lambda *given, **options: swarm_client(*given, **options | {"keep": False})
    )
    assert "prefills cached rows again" in first_violation("caching")


def test_a_switch_that_does_not_drain_is_noticed(monkeypatch):
    monkeypatch.setattr("dsd_node.node.SWITCH_DRAIN_SECONDS", 0.0)
    assert "broke off" in first_violation("switches")


def test_an_earlier_fault_does_not_excuse_a_switch_that_does_not_drain(monkeypatch):
    async def scenario(world):
        home = Household(world, Random(TWO_STAGES), is_private=True)
        invariants = Invariants(home)
        await home.start()
        home.users.append(user := User(home, "owner", home.machines, drafter="none"))
        async with in_background(invariants.watch()):
            answer = user.tasks.start(user.ask(0.05, 200))
            await world.until(lambda: user.requests and user.requests[0].received)
            home.note_fault()
            world.switch(MODELS[1])
            await asyncio.wait([answer])

    monkeypatch.setattr("dsd_node.node.SWITCH_DRAIN_SECONDS", 0.0)
    with pytest.raises(Violation, match="broke off"):
        simulate(scenario, TWO_STAGES)


def test_a_client_that_keeps_the_costs_of_a_fault_is_noticed(monkeypatch):
    adopt = Estimates.adopt

    def keep_the_costs_of_a_cpu(estimates, costs, **options):
        has_dear_rows = any(curve and curve.seconds(16) > 8 * curve.seconds(1) for curve in estimates.costs.stages)
        if not has_dear_rows:
            adopt(estimates, costs, **options)

    monkeypatch.setattr(Estimates, "adopt", keep_the_costs_of_a_cpu)
    assert "times as long as before" in first_violation("speed")


def test_a_stage_that_never_preempts_is_noticed(monkeypatch):
    monkeypatch.setattr(SessionAdmission, "idle_sessions", lambda scheduler, now: [])
    assert "was not served" in first_violation("preemption")


def test_a_swarm_that_goes_on_using_a_revoked_node_is_noticed(monkeypatch):
    monkeypatch.setattr(AccessControl, "admits_node", lambda access, record: True)
    monkeypatch.setattr(AccessControl, "require_caller", lambda access, caller, metadata, right: None)
    assert "gets prompts a minute after its revocation" in first_violation("revoked_nodes")


def test_a_node_that_serves_a_revoked_guest_is_noticed(monkeypatch):
    monkeypatch.setattr(AccessControl, "require_caller", lambda access, caller, metadata, right: None)
    assert "serves a guest a minute after" in first_violation("revoked_guests")


def test_a_repair_after_30_seconds_at_any_price_is_noticed(monkeypatch):
    monkeypatch.setattr("dsd_core.planning.partition.absent_stages.is_worth_waiting", lambda away, price=math.inf: away < 30)
    assert "layers have moved" in first_violation("absences")


def test_a_client_that_prefers_a_ready_pipeline_to_a_late_one_with_its_conversation_is_noticed(monkeypatch):
    monkeypatch.setattr(PipelineSearch, "_weigh_warm", lambda search, routed, now: (routed.best, None))
    assert "cached rows were prefilled again" in first_violation("absences")


def test_a_request_that_floods_its_stages_with_lanes_is_noticed(monkeypatch):
    async def scenario(world):
        home = Household(world, Random(TWO_STAGES), is_private=True)
        Invariants(home)
        await home.start()
        monkeypatch.setattr(PipelineSearch, "_objection", lambda search, route: None)
        home.machines[1].span.reserve = refuse
        await User(home, "owner", home.machines, drafter="none").ask(0.05, 2)

    def refuse(tokens):
        raise Refused("it does not want to")

    with pytest.raises(Violation, match="floods its stages"):
        simulate(scenario, TWO_STAGES)


def wait_at_most(monkeypatch, seconds):
    patience = "dsd_client.swarm.failover.budget.patience_seconds"
    monkeypatch.setattr(patience, lambda price=math.inf: min(seconds, patience_seconds(price)))


def test_a_request_that_waits_only_a_minute_for_a_needed_stage_is_noticed(monkeypatch):
    wait_at_most(monkeypatch, 60.0)
    assert "a turn has failed" in first_violation("absences")


def test_an_outage_in_a_household_does_not_excuse_a_request_that_gives_up_early(monkeypatch):
    async def scenario(world):
        home = Household(world, Random(TWO_STAGES), is_private=True)
        invariants = Invariants(home)
        await home.start()
        home.users.append(user := User(home, "owner", home.machines, drafter="none"))
        async with in_background(invariants.watch()):
            await user.ask(0.05, 2)
            home.machines[1].kill()
            await user.ask(0.05, 2)

    wait_at_most(monkeypatch, 60.0)
    with pytest.raises(Violation, match="was not served"):
        simulate(scenario, TWO_STAGES)
