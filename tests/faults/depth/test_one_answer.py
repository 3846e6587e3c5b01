"""`dsd plan`, `dsd models`, the page and `dsd use` on two running virtual PCs, and the price of `--also`."""

import asyncio
import json
import re

import httpx
import pytest

from dsd_core.planning.partition.split_choice import AGREEMENT_SLACK
from dsd_node.forecast.price import price_of_second_model
from dsd_node.placement.second_model import with_second_model
from dsd_node.placement.serving_plan import plan_serving
from dsd_node.sizing import Sizing
from dsd_node.switching.requests import Step, read_report
from testbed.emulation.virtual_gpu.hollow_catalogue import SMALL_REPOSITORY
from testbed.emulation.virtual_gpu.hollow_hub import hollow_hub
from testbed.emulation.virtual_gpu.machine import gaming_pc
from testbed.emulation.virtual_gpu.placement import placement_of
from testbed.emulation.virtual_gpu.swarm import REQUEST_SECONDS, dsd_up, dsd_up_from
from tests.conftest import eventually

MODEL, TOO_LARGE = "qwen3.8-27b", "minimax-m2.7"


async def json_of(member, *arguments):
    return json.loads((await member.dsd(*arguments, "--json")).stdout.splitlines()[-1])


def is_downloading(founder, model):
    report = read_report(founder.home.node_dir)
    return (report.model, report.step) == (model, Step.DOWNLOADING)


async def test_all_commands_give_one_answer_for_the_memory_that_the_swarm_would_free(rig):
    with hollow_hub() as hub:
        async with dsd_up_from(hub, SMALL_REPOSITORY, [rig.machine(gaming_pc(gib)) for gib in (16, 12)]) as (first, second):
            await placement_of([first, second])
            report = await json_of(first, "plan", MODEL)
            swarm, bought = report["swarm"], (await json_of(first, "plan", MODEL, "--machines=16+12"))["swarm"]
            assert report["memory_bytes"] > 13.5 * 2**30, "DSD's own memory counts as free"
            assert [stage["layers"] for stage in swarm["stages"]] == [stage["layers"] for stage in bought["stages"]]
            assert swarm["context_length"] == pytest.approx(bought["context_length"], rel=0.02)

            listed = {model["name"]: model for model in (await json_of(first, "models"))["models"]}
            assert listed[MODEL]["swarm"] | {"tokens_per_second": 0} == swarm | {"tokens_per_second": 0}
            assert listed[MODEL]["swarm"]["tokens_per_second"] == pytest.approx(swarm["tokens_per_second"], rel=0.2)
            assert [listed[name]["fits"] for name in ("qwen3.6-35b", TOO_LARGE, "qwen3.5-397b")] == [True, False, False]
            async with httpx.AsyncClient(base_url=second.url, timeout=REQUEST_SECONDS, trust_env=False) as http:
                as_owner = {"X-DSD-Owner-Key": second.home.owner_key()}
                picked = (await http.post("/v1/dsd/machine/plan", json={"model": MODEL}, headers=as_owner)).json()
            assert picked["rows"]["context"] == [f"{swarm['context_length']:,} tokens"]


async def test_dsd_use_refuses_a_model_before_any_download_or_shows_its_plan(rig):
    with hollow_hub() as hub:
        async with dsd_up_from(hub, SMALL_REPOSITORY, [rig.machine(gaming_pc(gib)) for gib in (16, 12)]) as (first, second):
            await placement_of([first, second])
            refused = await first.dsd("use", TOO_LARGE)
            assert refused.returncode == 15
            assert re.search(r"machines hold \d+ of the 62 layers, and the other \d+ need [\d.]+ GiB more", refused.stdout)
            assert hub.sent["MiniMax-M2.7-UD-Q4_K_M.gguf"] < 100e6, "only headers"

            swarm = (await json_of(first, "plan", MODEL))["swarm"]
            using = asyncio.create_task(first.dsd("use", MODEL))
            await eventually(lambda: is_downloading(first, MODEL), seconds=120)
            await first.dsd("use", SMALL_REPOSITORY)  # which cancels the download
            shown = (await using).stdout
            assert f"\n  context     {swarm['context_length']:,} tokens\n" in shown
            assert all(stage["layout"] in shown for stage in swarm["stages"])


async def test_the_plan_is_what_the_nodes_load_and_also_states_its_price(rig):
    model, coder = rig.model("Qwen3-30B-A3B"), rig.model("Qwen3-0.6B")
    async with dsd_up(rig, model, [rig.machine(gaming_pc(16)) for _ in range(2)]) as (first, second):
        loaded = await placement_of([first, second])
        bought = (await json_of(first, "plan", "--machines=16+16"))["swarm"]
        assert (loaded.tier, bought["spilled_bytes"]) == ("GPU", 0)
        assert bought["context_length"] == pytest.approx(loaded.context, rel=AGREEMENT_SLACK - 1)
        served = (await json_of(second, "plan"))["swarm"]
        assert sorted(stage["layout"] for stage in served["stages"]) == sorted(loaded.layouts)

        shown = (await first.dsd("up", f"--also={coder}")).stdout
        price = re.search(r"\nprice of --also: it takes [\d.]+ GiB of cuda; .*spill.*; (.*context.*); .*draft model", shown)
        before, after = (int(each.replace(",", "")) for each in re.findall(r"\d[\d,]+", price[1]))
        assert after < before


def test_the_price_counts_the_layers_that_a_second_model_pushes_into_ram(rig):
    sizing = Sizing(drafter="auto", second_model=str(rig.model("Qwen3-0.6B")))
    with rig.machine(gaming_pc(12)).entered():
        plan = with_second_model(plan_serving(str(rig.model("Qwen3.6-35B-A3B")), "auto", "auto", None, (), sizing=sizing))
        price = price_of_second_model(plan, range(20))
    before, after = map(int, re.search(r"spill into RAM go from (\d+) to (\d+)", price).groups())
    assert before < after == plan.stage_planner.plan(range(20)).layout.host_experts
    assert "the draft model stays" not in price
