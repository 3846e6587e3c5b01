"""`dsd-client bench --report` on a private swarm of two node processes, whose names and paths must not reach the report."""

import asyncio
import getpass
import os
import re
import socket
import sys
from importlib.metadata import version

import pytest

from dsd_client import Client
from dsd_client.emulation.local_swarm import LocalSwarm
from tests.core.gguf import tiny_models

pytestmark = pytest.mark.faults("commands")

SECONDS = 300


async def bench(directory, *arguments):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "dsd_client", "bench", "--report", *arguments),
        cwd=directory,
        env=os.environ | {"XDG_DATA_HOME": str(directory), "HF_HUB_OFFLINE": "1"},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        out, err = await asyncio.wait_for(process.communicate(), SECONDS)
    finally:
        if process.returncode is None:
            process.kill()
    return process.returncode, out.decode(), err.decode()


async def test_the_report_describes_the_home_swarm_and_names_nothing_private(tmp_path):
    model = str(tiny_models.write("qwen3", tmp_path / "zebra-model.gguf", chat=True))
    named = ["--no-lan", "--name"]
    async with (
        LocalSwarm(model, ["0:2"], threads=1, options=[[*named, "zebra-attic", "--private"]]) as first,
        LocalSwarm(model, ["2:5"], threads=1, options=[[*named, "zebra-cellar", "--join", *first.joins]]) as second,
    ):
        # The gateway of `dsd up` is such a client.
        async with Client(second.joins, model, "none", data_dir=tmp_path / "dsd" / "home" / "client") as client:
            peers = await client.peers()
        code, out, err = await bench(tmp_path, "--drafter", model, "--limit", "2", "--max-new-tokens", "8")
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
        assert re.search(rf"^\| {mode} \(.*\) \| \d+ \| ", report, re.MULTILINE)
    for machine in ("client", "stage 1", "stage 2"):
        assert re.search(rf"^\| {machine} \| `{version('dsd')}` \| `llama.cpp .*\d{{5}}.*` \|$", report, re.MULTILINE)
    for stage, layers in (("stage 1", "0:2"), ("stage 2", "2:5")):
        assert re.search(rf"^\| {stage} \| .* \| 1 \| `cpu` \| - \| [\d.]+ .iB \|$", report, re.MULTILINE)
        assert re.search(rf"^\| {stage} \| {layers} \| [\d.]+ \| ", report, re.MULTILINE)
        assert re.search(rf"^\| client to {stage} \| [\d.]+ \| ", report, re.MULTILINE)


async def test_an_unwritable_directory_is_refused_before_connecting(tmp_path):
    (tmp_path / "file").touch()
    code, _, err = await bench(tmp_path, "--out", "file/out")
    assert (code, err.count("\n")) == (2, 1)
    assert "cannot be written to" in err
