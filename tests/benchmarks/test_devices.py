"""The device test bed: its passes take a device's time, and its steps run at tiny sizes."""

import subprocess
import sys
from argparse import Namespace
from statistics import fmean

import pytest

from benchmarks.baselines.llama_rpc import RpcDrafts, _tensor_split
from benchmarks.devices import main
from benchmarks.devices.decode import PUBLISHED
from benchmarks.devices.device_time import PassTime, Profile, emulated_devices
from benchmarks.devices.requests import passes, random_prompt, timed_request
from benchmarks.devices.settings import Setting, selected
from benchmarks.emulation.home import home
from benchmarks.emulation.thin_model import cached_pair
from benchmarks.serving import big_moe
from dsd_client.client import Client
from dsd_core import embedded
from tests.benchmarks.test_real_models import QUESTIONS, lines

pytestmark = [
    pytest.mark.faults("benchmarks"),
    pytest.mark.skipif(sys.platform != "linux", reason="not applicable: LD_PRELOAD"),
]

PROFILE = Profile(PassTime(20, 1, upload=100), PassTime(3, 0))


@pytest.fixture(autouse=True)
def _span_files_are_temporary(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))


def rows_of(printed):
    return [[cell.strip() for cell in line.split("│")[1:-1]] for line in printed.splitlines() if line.startswith("│")]


async def test_stages_and_drafter_take_the_times_of_their_devices(tmp_path):
    pair = cached_pair(tmp_path, 1000, layers=4, drafter_layers=1)
    with emulated_devices(PROFILE, 4) as log:
        async with (
            home(str(pair.target), 2, has_links=True) as machines,
            Client(machines.swarm.joins, pair.target, pair.drafter, keep=False) as client,
        ):
            await machines.set_delay(0.02)
            plain = await timed_request(client, log, random_prompt(0, 40), 8, speculation="off")
            drafted = await timed_request(client, log, random_prompt(1, 8), 8, speculation="blocking", lookahead=2)
    assert plain.result.stats.prompt_tokens == 40
    assert sum(piece.rows for piece in passes(plain.prefill)) == 2 * 40
    for piece in passes(plain.prefill):
        assert piece.device_seconds == pytest.approx((20 + piece.rows - 1 + 100 * (piece.rows >= 32)) / 2000)
    assert plain.tpot_ms > 20 + 2 * 20
    assert [piece.reuses_graph for piece in passes(plain.decode)] == [False] * 2 + [True] * 12
    assert fmean(piece.device_seconds for piece in passes(drafted.decode, of_stages=False)) == pytest.approx(0.003)


def test_only_stages_get_cpu_tags_of_their_own():
    def tag(role):
        program = "from dsd_core.network.cpu_tag import cpu_tag; print(cpu_tag(bytes(16)))"
        return subprocess.run([sys.executable, "-c", program, role], capture_output=True, check=True).stdout

    real = tag("dsd_node")
    with emulated_devices(PROFILE, 4):
        assert tag("dsd_client") == real
        assert len({real, tag("dsd_node"), tag("dsd_node")}) == 3


def test_settings_that_differ_only_in_their_delay_share_machines():
    assert list(map(len, selected(Namespace(profiles=None, machines=None, delays=None), PUBLISHED))) == [1, 1, 2]
    assert selected(Namespace(profiles=["moe"], machines=None, delays=None), PUBLISHED) == [[Setting("moe", 2, 0)]]


def test_rpc_is_cut_where_dsd_is():
    assert _tensor_split(2, 2) == "0.5,2.5"
    assert _tensor_split(12, 3) == "3.5,4,5.5"
    assert RpcDrafts.parse("12@0.4") == RpcDrafts(12, 0.4)


async def test_decode_and_prefill_report_each_selected_setting(tmp_path, capsys):
    await main(f"--profiles moe --machines 1 --repeats 1 --tokens 12 --vocabulary 1000 --models {tmp_path}".split())
    speed, blocking, default, prefill = rows_of(capsys.readouterr().out)
    assert speed[0] == prefill[0] == "moe, 1 machine, 0 ms"
    assert float(speed[1]) > 12, "a pass takes 15 ms"
    assert float(blocking[1]) > 0.3 < float(default[1]), "the thin drafter is mostly right"
    assert prefill[3] == "12", "the largest pass"


async def test_the_head_computes_on_a_device_too(capsys):
    await main(["head", "--machines", "2", "--delays", "5", "--repeats", "1", "--tokens", "24"])
    [(_, _, _, _, accepted, head_passes, _)] = rows_of(capsys.readouterr().out)
    assert min(float(accepted), float(head_passes)) > 0


async def test_both_machines_of_dsd_up_find_the_drafter(capsys):
    await main(["up", "--profile", "moe", "--repeats", "1", "--tokens", "8"])
    assert [row[0] for row in rows_of(capsys.readouterr().out)][1:] == ["first machine", "second machine"]


async def test_acceptance_reports_the_loss_beside_the_gain(tmp_path, capsys):
    (tmp_path / "test.jsonl").write_text(lines(*({"question": question} for question in QUESTIONS)))
    files = ["--target", f"{embedded.TARGET_NAME}:Q8_0", "--drafter", f"{embedded.DRAFTER_NAME}:Q8_0", "--data", str(tmp_path)]
    sizes = "--datasets gsm8k --tokens 8 --machines 2 --slowdown 1 --parallel 1 --delay 10 --profile moe --modes default,off"
    await main(["acceptance", *files, *sizes.split()])
    *speeds, adaptive = rows_of(capsys.readouterr().out)
    assert [row[0] for row in speeds] == ["default", "default, adaptive", "off"]
    assert float(adaptive[3]) < 0, "a log-probability"


async def test_big_moe_compares_a_node_with_llama_cpp_and_with_its_plan(tmp_path, capsys):
    sizes = "--layers 2 --experts 8 --vocabulary 512 --tokens 32 --repeats 1 --memory 0.4"
    await big_moe.main([*sizes.split(), "--models", str(tmp_path)])
    figures = {name: float(figure) for name, figure in rows_of(capsys.readouterr().out)}
    assert min(figures.values()) > 0
    assert figures["the worker's peak, MiB"] < 1.1 * figures["planned peak, MiB"]
