"""Two nodes of `dsd up` chat with an expert cache as they do without, and both benchmarks report it."""

import re

import pytest

from benchmarks.serving import expert_cache
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.gguf.llama_version import V1_0, LlamaVersion
from testbed.emulation.virtual_gpu.swarm import dsd_up_computing
from tests.faults.depth import tiny_mixtures

pytestmark = pytest.mark.faults("depth")


@pytest.fixture(scope="module")
def model(tmp_path_factory, session_rig):
    path = tiny_mixtures.write("qwen3moe", "Q8_0", tmp_path_factory.mktemp("mixture") / "tiny-Q8_0.gguf", layers=6)
    if LlamaVersion.of(find(str(path)).runtime("cpu").build) < V1_0:
        pytest.skip("the expert cache needs llama.cpp 1.0")
    return path


@pytest.mark.wall_time
async def test_a_chat_on_two_nodes_has_the_same_answers_and_context_with_the_cache(model, capsys):
    """A busy host splits the prompts into other passes. Their rounding changes this model's answer, also without a cache."""
    await expert_cache.main(["--target", str(model), "--turns", "2", "--tokens", "24"])
    printed = capsys.readouterr().out
    assert re.search(r"context, tokens\W+([\d,]+)\W+\1\W", printed)
    assert re.search(r"tokens of the answers\W+48\W+48\W", printed)
    static, cached = map(int, re.search(r"forward passes\W+(\d+)\W+(\d+)\W", printed).groups())
    assert min(static, cached) >= 48
    assert ("cut differently" in printed) == (static != cached)
    *_, answers, ratio = printed.splitlines()
    assert answers == "same answers: yes"
    assert re.fullmatch(r"bytes of experts read from RAM per token, cached over static: \d\.\d\d", ratio)


async def test_dsd_bench_reports_the_cache_of_the_stage_that_has_one_and_dsd_plan_shows_it(model, rig, tmp_path):
    stages = expert_cache.plan_stages(rig, model)
    machines = [expert_cache.machine_for(rig, stage) for stage in stages]
    machines[1].environment["DSD_MEMORY"] = "1"
    flags = "--drafter=none", f"--expert-cache={stages[0].resident_bytes / 2**20}MB", "--expert-cache-cpu-share=0.5"
    async with dsd_up_computing(model, machines, *flags, layers=["0:3", "3:6"]) as (cached, unspilled):
        report = await cached.dsd("bench", "--limit=1", "--max-new-tokens=16", f"--out={tmp_path}")
        plan = await unspilled.dsd("plan")
    assert report.returncode == 0, report.stdout
    (row,) = re.findall(r"^\| stage \d \| .*iB \|$", report.stdout.partition("## Expert cache")[2].partition("##")[0], re.M)
    assert re.fullmatch(r"\| stage 1 \| 153 KiB \| 33% \| 0\.50 \| \d+\.\d \| \d\d?% \| \d+ [KM]iB \|", row)
    assert re.search(r"^experts .*: a cache of ", plan.stdout, re.M), plan.stdout
    assert cached.home.read_setup().options["expert-cache-cpu-share"] == "0.5"
    assert "without the expert cache" not in cached.log
    assert "serving without the expert cache: all experts of these layers fit the GPU" in unspilled.log
