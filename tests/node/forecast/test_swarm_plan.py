"""Plans for the catalogue's models, whose true headers come from a stand-in hub."""

import json
from dataclasses import asdict, replace
from functools import cache
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from dsd_core.errors import ModelUnavailable, UsageError
from dsd_core.membership.record import NO_HOLDING
from dsd_core.planning.drafter_choice import Round
from dsd_core.planning.memory.objective import AGENT_CONTEXT, TARGET_CONTEXT
from dsd_core.planning.partition.forecast import LAN_ROUND_TRIP_SECONDS
from dsd_core.planning.partition.members import Speed
from dsd_core.planning.token_rate import HOST_TIMES
from dsd_engine.loader.find import find_model
from dsd_engine.loader.siblings import short_title
from dsd_engine.weights.hub.catalogue import CATALOGUE
from dsd_launcher.__main__ import cli
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands.plan import print_plan
from dsd_node.commands.plan_options import PlanningHome
from dsd_node.forecast.machines import at_distance, parse_machines
from dsd_node.forecast.outline import Outline
from dsd_node.forecast.swarm_plan import plan_swarm
from dsd_node.forecast.wording import plan_rows, plan_summary
from dsd_node.sizing import Sizing
from dsd_node.switching.choices import list_choices, plan_named
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.virtual_gpu.hollow_hub import hub_of_this_process

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")

pytestmark = pytest.mark.faults("commands")

model_named = cache(find_model)


@pytest.fixture(scope="module", autouse=True)
def hub():
    with hub_of_this_process() as hub:
        yield hub
    model_named.cache_clear()


def pcs(text, **changes):
    machines = parse_machines(text, Sizing(drafter="auto"))
    return [replace(machine, resources=replace(machine.resources, **changes)) for machine in machines]


def holding(source, machines, *cuts):
    """Return machines that serve the model, cut at these layers."""
    shape = source.shape
    held = replace(NO_HOLDING, manifest_hash=shape.manifest_hash, num_layers=shape.num_layers)
    spans = map(range, (0, *cuts), (*cuts, shape.num_layers))
    return [replace(machine, holding=replace(held, span=span)) for machine, span in zip(machines, spans, strict=True)]


def dsd(tmp_path, *arguments):
    return CliRunner().invoke(cli, [*arguments, f"--data-dir={tmp_path}"], catch_exceptions=False).stdout


@pytest.mark.parametrize(
    ("model", "cards", "profile", "cut"),
    [
        ("qwen3.8-27b", "12+12", "dense-12gb", 35),
        ("qwen3.8-27b", "24+24", "fast-dense", 32),
        ("qwen3.6-35b", "24+24", "fast-moe", 20),
    ],
)
def test_a_header_gives_about_the_pass_time_of_the_emulated_gpus(model, cards, profile, cut):
    """`tests/core/planning/test_token_rate.py` goes on from those times to the benchmarks' speeds."""
    machines = pcs(cards, wants_head=False, wants_drafter=False)
    plan = plan_swarm(model_named(model), holding(model_named(model), machines, cut))
    pass_seconds = 1 / plan.tokens_per_second - HOST_TIMES.plain_round - LAN_ROUND_TRIP_SECONDS
    assert pass_seconds == pytest.approx(PROFILES[profile].target[1] / 1000, rel=0.15)


def test_two_real_cards_of_12_gb_get_the_target_context_by_q8_0_and_the_plan_says_what_that_costs():
    source = model_named("qwen3.8-27b")
    plan = plan_swarm(source, pcs("11.6+11"))
    assert (plan.context_length >= TARGET_CONTEXT, plan.spilled_bytes, plan.draft_head) == (True, 0, "mtp")
    assert plan_rows(plan)["context"][1].startswith("with a q8_0 KV cache on 11.6 GB PC, which adds up to 6 ms")
    assert plan_swarm(source, pcs("11.6+11", kv_cache_type="f16")).spilled_bytes > 0


def test_cards_that_hold_the_target_context_in_f16_quantise_only_for_a_context_that_is_asked_for():
    source = model_named("qwen3.8-27b")
    usual, asked = (plan_swarm(source, pcs("11.6+11.6", context_length=tokens)) for tokens in (0, AGENT_CONTEXT))
    assert [{stage.kv_cache_type for stage in plan.stages} for plan in (usual, asked)] == [{"f16"}, {"q8_0"}]
    assert asked.context_length >= AGENT_CONTEXT
    assert asked.tokens_per_second >= 0.65 * usual.tokens_per_second


def test_on_cards_of_12_and_8_gb_only_feed_forward_weights_spill():
    plan = plan_swarm(model_named("qwen3.8-27b"), pcs("12+8"))
    assert (sum(stage.cpu_layers for stage in plan.stages), plan.context_length >= TARGET_CONTEXT) == (0, True)
    assert "of weights into RAM: the feed-forward weights of " in plan_rows(plan)["spills"][0]


def test_two_pcs_are_planned_before_they_are_bought_and_no_weights_are_fetched(tmp_path, hub):
    report = json.loads(dsd(tmp_path, "plan", "qwen3.8-27b", "--machines", "16+12", "--json"))
    swarm = report["swarm"]
    assert (swarm["draft_head"], swarm["spilled_bytes"], swarm["context_length"] >= 65_536) == ("mtp", 0, True)
    assert swarm["tokens_per_second"] > 2.5 * swarm["alone_tokens_per_second"]
    assert swarm["download_bytes"] == pytest.approx(1e9 * CATALOGUE["qwen3.8-27b"].file_gigabytes, rel=0.06)
    assert (report["context_length"], report["device"]) == (4096, "cpu"), "the older fields are about this machine"
    assert hub.sent["Qwen3.8-27B-UD-Q4_K_M.gguf"] < 50e6

    text = dsd(tmp_path, "plan", "qwen3.8-27b", "--machines", "16+12")
    assert f"\ncontext     {swarm['context_length']:,} tokens\n" in text
    assert f"\nestimate    about {swarm['tokens_per_second']:.0f} tokens/s, and " in text
    assert "\nassumes     16 GB PC: GPU 400 GB/s, CPU 40 GB/s, 32 GB of RAM" in text


def test_a_bad_list_of_machines_is_refused_before_the_hub_is_asked(tmp_path):
    with pytest.raises(UsageError, match="--machines is '16,12'"):
        dsd(tmp_path, "plan", "nobody/nothing-GGUF", "--machines", "16,12")


def test_options_apply_to_all_imagined_machines(tmp_path):
    options = "--machines=12+12", "--context-length=100000", "--draft-head=off", "--json"
    swarm = json.loads(dsd(tmp_path, "plan", "qwen3.8-27b", *options))["swarm"]
    assert (swarm["context_length"] >= 100_000, swarm["draft_head"], swarm["spilled_bytes"] > 0) == (True, "", True)


def test_a_model_that_does_not_fit_says_what_is_lacking():
    plan = plan_swarm(model_named("gpt-oss-120b"), pcs("8/16+8/16"))
    assert (plan.fits, plan.stages, plan.tokens_per_second) == (False, (), None)
    assert plan_rows(plan)["split"][0].startswith("it does not fit: its 2 machines hold 1")
    assert plan.problem.endswith("GiB more")


def test_a_machine_that_adds_nothing_is_left_out_and_a_tie_is_called_one():
    alone = plan_rows(plan_swarm(model_named("qwen3.8-27b"), pcs("24+8")))
    assert (alone["split"][1], alone["estimate"][0].endswith("on one machine")) == ("8 GB PC: not needed", True)
    assert alone["download"][1].startswith("a machine that is not needed may download layers too")
    source = model_named("qwen3.6-35b")
    tie = plan_rows(plan_swarm(source, holding(source, pcs("12+8"), 28)))
    assert tie["estimate"][1].startswith("so that machine alone may be as fast")


def timed(machine, bytes_per_second):
    gpus = tuple(replace(gpu, bytes_per_second=bytes_per_second) for gpu in machine.resources.gpus)
    return replace(machine, resources=replace(machine.resources, gpus=gpus))


def test_a_timed_machine_is_not_compared_with_one_whose_speed_is_assumed():
    source = model_named("qwen3-8b")
    first, last = holding(source, pcs("24+12"), 18)
    partly = plan_swarm(source, [first, timed(last, 50 * 10**9)])
    assert plan_rows(partly)["estimate"] == [f"about {partly.tokens_per_second:.0f} tokens/s"]
    assert plan_summary(partly).endswith(" tokens/s")
    both = plan_rows(plan_swarm(source, [timed(first, 700 * 10**9), timed(last, 50 * 10**9)]))["estimate"]
    assert (both[0].endswith("on 24 GB PC alone"), both[1].startswith("so that machine alone")) == (True, True)


@pytest.mark.parametrize(("kv_cache_type", "context"), [("auto", 40_960), ("f16", 31_488)])
def test_no_second_machine_joins_for_the_last_few_tokens_of_the_target_context(kv_cache_type, context):
    plan = plan_swarm(model_named("qwen3-8b"), pcs("11.2+mac16", kv_cache_type=kv_cache_type))
    assert ([stage.machine for stage in plan.stages], plan.context_length) == (["11.2 GB PC"], context)


def test_a_mixture_that_spills_on_one_card_is_faster_on_two():
    plan = plan_swarm(model_named("qwen3-coder-30b"), pcs("12+12"))
    assert (len(plan.stages), plan.alone_tokens_per_second <= plan.tokens_per_second) == (2, True)


def test_a_head_that_cannot_be_read_is_reported(monkeypatch):
    error = ModelUnavailable("the hub did not answer", "try again")
    monkeypatch.setattr("dsd_node.forecast.outline.with_expected_head", Mock(side_effect=error))
    plan = plan_swarm(model_named("qwen3.6-35b"), pcs("24"))
    assert plan_rows(plan)["drafts"][0].endswith("head is left out of this plan, because the hub did not answer")
    assert "its head is unknown" in plan_summary(plan)


def test_an_earlier_stage_gets_its_draft_model_if_the_last_one_loads_no_head():
    source, (first, last) = model_named("qwen3.6-35b"), pcs("12+12")
    headless = replace(last, resources=replace(last.resources, wants_head=False))
    plans = (plan_swarm(source, holding(source, [first, each], 20)) for each in (last, headless))
    assert [(plan.draft_head, plan.stages[0].has_drafter) for plan in plans] == [("mtp", False), ("", True)]


def test_imagined_machines_ask_no_swarm_and_the_projector_has_a_stated_place(capsys, monkeypatch):
    monkeypatch.setattr("dsd_node.commands.plan.plan_serving", Mock(side_effect=AssertionError("this machine is timed")))
    home = PlanningHome(running_machines=Mock(side_effect=AssertionError("the swarm is asked")))
    print_plan("qwen3.6-35b", "auto", "auto", None, Sizing(), "auto", as_json=False, machines="16+12", home=home)
    assert "\nprojector   in the GPU memory that the KV cache leaves, or else on the CPU" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("cards", "seconds", "drafter"),
    [("8+12", 0.002, "Qwen3-0.6B"), ("8+12", 0.140, "Qwen3-1.7B"), ("5.5+5.5", 0.140, "Qwen3-0.6B")],
    ids=["LAN", "ocean", "no spare memory"],
)
def test_the_users_machine_gets_the_larger_draft_model_only_far_away_and_in_spare_memory(cards, seconds, drafter):
    source = model_named("qwen3-8b")
    machines = holding(source, at_distance(pcs(cards), seconds), 8)
    plan = plan_swarm(source, machines)
    near, far = (short_title(stage.drafter) for stage in plan.stages)
    assert (near, far in ("Qwen3-0.6B", "")) == (drafter, True)
    assert plan.context_length == plan_swarm(source, holding(source, pcs(cards), 8)).context_length


def serving_plan(model, machine):
    return Outline.of(model_named(model)).plan_on(machine.resources)


def test_a_node_sizes_its_draft_model_by_the_timed_speed_of_its_gpu_and_never_on_a_cpu():
    plan, on_cpu = (serving_plan("qwen3-8b", each) for each in (*pcs("12"), *pcs("12", gpus=())))
    quick, slow = (replace(plan, speed=Speed(plan.planner.parts.read_bytes / rate)) for rate in (300e9, 50e9))
    assert quick.for_round(Round(0.18, 0.14)).planner.workload.larger_drafter_bytes
    assert not slow.for_round(Round(0.18, 0.14)).planner.workload.larger_drafter_bytes
    assert not on_cpu.for_round(Round(5.0, 0.14)).planner.workload.larger_drafter_bytes


@pytest.mark.parametrize(("card", "drafts_ahead"), [("12", False), ("48", True)], ids=["full", "spacious"])
def test_a_far_card_is_as_fast_as_nearby_only_if_a_second_draft_model_fits(card, drafts_ahead):
    [machine], source = pcs(card), model_named("qwen3-8b")
    offer = serving_plan("qwen3-8b", machine).offer()
    assert (offer.reach[0], offer.has_drafter, offer.drafts_ahead) == (36, True, drafts_ahead)
    near, far = plan_swarm(source, [machine]), plan_swarm(source, at_distance([machine], 0.14))
    assert (far.tokens_per_second == near.tokens_per_second) == drafts_ahead
    assert ("no second copy fits" in plan_rows(far)["drafts"][-1]) != drafts_ahead


def test_a_longer_round_trip_never_raises_the_estimate():
    source = model_named("qwen3-8b")
    plans = (plan_swarm(source, holding(source, at_distance(pcs("8+12"), ms / 1000), 8)) for ms in (9, 11, 29, 31))
    rates = [plan.tokens_per_second for plan in plans]
    assert rates == sorted(rates, reverse=True)


def test_a_far_card_that_holds_the_model_is_planned_alone_and_hides_its_distance():
    source, (small, large) = model_named("qwen3-8b"), pcs("6+12")
    quick = replace(small.resources.gpus[0], bytes_per_second=900 * 10**9)
    machines = [replace(small, resources=replace(small.resources, gpus=(quick,))), large]
    near, far = (plan_swarm(source, at_distance(machines, seconds)) for seconds in (0.001, 0.14))
    assert (len(near.stages), [stage.machine for stage in far.stages]) == (2, [large.name])
    without_drafts = replace(large, resources=replace(large.resources, wants_drafter=False))
    assert far.tokens_per_second >= plan_swarm(source, [without_drafts]).tokens_per_second


def test_a_far_card_that_would_spill_much_shares_the_model():
    plan = plan_swarm(model_named("llama3.3-70b"), at_distance(pcs("32+32"), 0.14))
    assert (len(plan.stages), plan.tokens_per_second > 2 * plan.alone_tokens_per_second) == (2, True)


def test_the_plan_for_a_round_trip_names_the_draft_model(tmp_path):
    printed = dsd(tmp_path, "plan", "llama3.3-70b", "--machines=36+36", "--round-trip=140")
    assert "at a round trip of 140 ms: Llama-3.2-3B on 36 GB PC #1" in printed


@pytest.mark.parametrize("text", ["0", "-5", "nan", "far", "1000000"])
def test_a_round_trip_that_no_link_has_is_refused(text):
    result = CliRunner().invoke(node_cli, ["plan", "--machines=8+12", f"--round-trip={text}"])
    assert (result.exit_code, "--round-trip" in result.output) == (2, True)


def test_the_served_model_keeps_its_split_and_needs_no_download():
    source = model_named("qwen3.8-27b")
    plan = plan_swarm(source, holding(source, pcs("24+24"), 20))
    assert ([stage.layers for stage in plan.stages], plan.download_bytes) == ([(0, 20), (20, 64)], 0)


@pytest.mark.parametrize("cards", ["12+24", "24+12"])
def test_of_two_machines_that_hold_all_layers_the_faster_one_is_planned(cards):
    source = model_named("qwen3-8b")
    plan = plan_swarm(source, [holding(source, [machine])[0] for machine in pcs(cards)])
    assert ([stage.machine for stage in plan.stages], plan.tokens_per_second) == (["24 GB PC"], plan.alone_tokens_per_second)


def test_a_machine_with_its_own_model_does_not_count_for_another():
    follower, pinned = pcs("12+24")
    assert plan_swarm(model_named("qwen3.8-27b"), [follower, replace(pinned, follows_switches=False)]).machines == ["12 GB PC"]


def test_the_list_has_the_plan_of_each_stored_header_and_asks_the_hub_nothing(hub):
    machines = pcs("12+12")
    planned, sent = plan_named("gemma4-26b", machines), hub.sent.total()
    choices = {choice.name: choice for choice in list_choices([], None, machines)}
    assert (asdict(choices["gemma4-26b"].swarm), planned.draft_head) == (asdict(planned), "dflash")
    assert (choices["qwen3.5-4b"].swarm, choices["qwen3.5-4b"].fits, hub.sent.total()) == (None, True, sent)
    assert {choice.swarm for choice in list_choices([], None, machines, seconds=0)} == {None}


def test_an_expert_cache_changes_neither_split_nor_context_and_the_plan_says_where_ram_is_short():
    source = model_named("gpt-oss-120b")
    static, cached = (plan_swarm(source, pcs("16/64+16/64", expert_cache_bytes=nbytes)) for nbytes in (0, 4 << 30))
    assert "experts" not in plan_rows(static)
    assert [stage.layers for stage in cached.stages] == [stage.layers for stage in static.stages]
    assert (cached.context_length, cached.tokens_per_second) == (static.context_length, static.tokens_per_second)
    assert cached.spilled_bytes >= static.spilled_bytes + (8 << 30)
    assert all(line.endswith(", 4.0 GiB of the GPU as expert cache") for line in plan_rows(cached)["split"])
    short = plan_rows(plan_swarm(source, pcs("16+16", expert_cache_bytes=4 << 30)))["experts"]
    assert short[0] == "16 GB PC #1: a cache of 4.0 GiB, which the estimate leaves out"
    assert short[1].startswith("16 GB PC #2: no cache: it needs 4.7 GiB more host memory, and 3.8 GiB is left")
