"""`dsd-client bench --report` on real node processes, whose names and paths must not reach the report."""

import asyncio
import getpass
import os
import re
import socket
import sys
import time
from importlib.metadata import version
from itertools import count

import pytest

from dsd_client.cli.bench import deep_turns, timed_run
from dsd_client.cli.commands.bench_report import bench_report
from dsd_client.cli.commands.options import GenerationOptions
from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_client.swarm.config import ClientConfig
from testbed.emulation.thin_model import write_pair
from testbed.processes import run_to_end
from tests.engine.weights.gguf import tiny_models
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("commands")

SECONDS = 300


async def bench(directory, *arguments):
    done = await run_to_end(
        *(sys.executable, "-m", "dsd_client", "bench", "--report", *arguments),
        cwd=directory,
        env=os.environ | {"XDG_DATA_HOME": str(directory), "HF_HUB_OFFLINE": "1"},
        seconds=SECONDS,
        stderr=asyncio.subprocess.PIPE,
    )
    return done.returncode, done.stdout, done.stderr


@pytest.mark.usefixtures("wheel")  # A library that DSD_LLAMA_LIBRARY names has no build number.
async def test_the_report_describes_a_private_swarm_and_names_nothing_private(tmp_path):
    model = str(tiny_models.write("qwen3", tmp_path / "zebra-model.gguf", chat=True))
    named = ["--no-lan", "--name"]
    async with (
        LocalSwarm(model, ["0:2"], threads=1, options=[[*named, "zebra-attic", "--private"]]) as first,
        LocalSwarm(model, ["2:5"], threads=1, options=[[*named, "zebra-cellar", "--join", *first.joins]]) as second,
    ):
        async with swarm_client(second.joins, model, "none") as client:
            peers = await client.peers()
        short = ["--limit", "2", "--max-new-tokens", "8"]
        code, out, err = await bench(tmp_path, "--join", *second.joins, "--drafter", model, *short)
    assert code == 0, err
    report = (tmp_path / "dsd-report.md").read_text("utf-8")
    assert out.strip() == report.strip()

    assert [peer.name for peer in peers] == ["zebra-attic", "zebra-cellar"]
    secrets = ["zebra", tmp_path.name, "127.0.0.1", "dsd1", *(peer.peer_id[:6] for peer in peers)]
    assert [secret for secret in secrets if secret in report] == []
    words = [getpass.getuser(), socket.gethostname(), *(peer.address.rpartition(":")[2] for peer in peers)]
    assert set(words).isdisjoint(re.findall(r"[\w.-]+", report))

    assert "- Model: `a local model`, `F32` weights, 5 layers" in report
    assert "- Drafter: `a local model`" in report
    assert "incomplete" not in report
    for mode in ("off", "blocking", "linear", "streaming"):
        assert re.search(rf"^\| {mode} \(.*\) \| \d+ \| .* \| \d+% \|$", report, re.MULTILINE)
    assert int(re.search(r"^\| off .* (\d+)% \|$", report, re.MULTILINE)[1]) >= 50, "one row follows another"
    assert re.search(r"^\| plain llama.cpp on stage 2 \| 2:5 \|( [\d.]+ \|){5}$", report, re.MULTILINE)
    assert re.search(r"^A prefill of \d{3,} tokens took [\d.]+ s", report, re.MULTILINE)
    for machine in ("client", "stage 1", "stage 2"):
        assert re.search(rf"^\| {machine} \| `{version('dsd')}` \| `llama.cpp .*\d{{5}}.*` \|$", report, re.MULTILINE)
    for stage, layers in (("stage 1", "0:2"), ("stage 2", "2:5")):
        assert re.search(rf"^\| {stage} \| .* \| 1 \| `cpu` \| - \| [\d.]+ .iB \|$", report, re.MULTILINE)
        assert re.search(rf"^\| {stage} \| {layers} \| [\d.]+ \| ", report, re.MULTILINE)
        assert re.search(rf"^\| client to {stage} \| [\d.]+ \| ", report, re.MULTILINE)


async def test_the_turn_at_depth_finds_its_conversation_cached(tmp_path, monkeypatch):
    model = str(write_pair(tmp_path, 1000).target)
    monkeypatch.setattr(deep_turns, "FIRST_CHARACTERS", 200)
    monkeypatch.setattr(deep_turns, "MAX_DEPTH", 5000)
    async with LocalSwarm(model, ["0:6"], threads=1, options=[["--no-lan", "--keep", "5"]]) as swarm:
        options = GenerationOptions(ClientConfig(join=swarm.joins, model=model, drafter="none"), {}, {}, 8, ())
        await bench_report(options, tmp_path, 1, time.monotonic())
    report = (tmp_path / "dsd-report.md").read_text("utf-8")
    rows = re.findall(r"^\| (\d+) \| (\d+) \| 8 \| \d+ \| [\d.]+ \|$", report, re.MULTILINE)
    (shallow, _), (deep, cached) = (map(int, row) for row in rows)
    assert shallow < 4000 < cached < deep < cached + 1500


async def test_a_run_that_is_short_of_time_and_then_cancelled_writes_its_first_turn(tmp_path, monkeypatch):
    model = str(tiny_models.write("qwen3", tmp_path / "model.gguf", chat=True))
    completions = count(1)

    def no_time(*_):
        if next(completions) == 6:  # After the warm-up and a turn of four modes, cancel as Ctrl-C does.
            run.cancel()
        return 0.0

    monkeypatch.setattr(timed_run, "decode_seconds", no_time)
    async with LocalSwarm(model, ["0:5"], threads=1, options=[["--no-lan"]]) as swarm:
        options = GenerationOptions(ClientConfig(join=swarm.joins, model=model, drafter="none"), {}, {}, None, ())
        run = asyncio.create_task(bench_report(options, tmp_path, 6, time.monotonic()))
        with pytest.raises(asyncio.CancelledError):
            await run
    report = (tmp_path / "dsd-report.md").read_text("utf-8")
    assert "The run was interrupted. Prompts left out: code, " in report
    assert "shortened for all modes to save time: explain." in report
    assert "| streaming (the default) |" in report
    assert "- Drafter: `none`" in report


async def test_an_unwritable_directory_is_refused_before_connecting(tmp_path):
    (tmp_path / "file").touch()
    code, _, err = await bench(tmp_path, "--out", "file/out")
    assert (code, err.count("\n")) == (2, 1)
    assert "cannot be written to" in err
