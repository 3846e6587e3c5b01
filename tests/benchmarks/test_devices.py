"""The device test bed: its passes and links take their emulated time, and its steps run at tiny sizes."""

import random
import socket
import string
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import fmean

import pytest

from benchmarks.devices import main
from benchmarks.devices.agent_models import DRAFTER_CONTEXT
from benchmarks.devices.coding_agent import Turn
from benchmarks.devices.host_time import host_ms_per_round
from benchmarks.devices.machines import emulated_machines
from benchmarks.devices.requests import passes
from benchmarks.devices.swarm import swarm
from benchmarks.llama_rpc import tensor_split
from dsd_engine.weights import toy_model
from testbed.emulation.device_time import Gpus, Piece
from testbed.emulation.gpu_profiles import Profile
from testbed.emulation.internet import Internet, Nat, Uplink, unavailable
from testbed.emulation.wide_model import cached_pair
from testbed.processes import JsonProcess
from tests.benchmarks.test_real_models import QUESTIONS, lines
from tests.tokenizer_families import TEMPLATE, build_family

pytestmark = [
    pytest.mark.faults("benchmarks"),
    pytest.mark.skipif(sys.platform != "linux", reason="not applicable: LD_PRELOAD"),
    pytest.mark.skipif(bool(unavailable()), reason=str(unavailable())),
]

PROFILE = Profile(256, {1: 20, 2: 30, 4: 34}, {1: 3, 2: 3})


@pytest.fixture(autouse=True)
def _span_files_are_temporary(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))


def random_prompt(seed, tokens):
    """Return a text of `tokens` tokens. The wide pair's tokenizer begins with four, and then each letter is one."""
    return "".join(random.Random(seed).choices(string.ascii_letters, k=max(1, tokens - 4)))


def rows_of(printed):
    return [[cell.strip() for cell in line.split("│")[1:-1]] for line in printed.splitlines() if line.startswith("│")]


def test_an_uplink_delays_limits_and_loses_packets_of_real_tcp():
    with Internet(Uplink(delay_ms=20, mbit=8)) as internet, ThreadPoolExecutor() as threads:
        public, private = internet.host(), internet.host(nat=Nat.PORT_PRESERVING)
        with public.entered():
            listener = socket.create_server((public.ip, 0))
        started = time.monotonic()
        with private.entered():
            sender = socket.create_connection(listener.getsockname())
        assert time.monotonic() - started > 0.04
        receiver, source = listener.accept()

        def transfer_seconds():
            started = time.monotonic()
            threads.submit(sender.sendall, bytes(500_000))
            assert len(receiver.recv(500_000, socket.MSG_WAITALL)) == 500_000
            return time.monotonic() - started

        with listener, sender, receiver:
            assert source == (private.public_ip, sender.getsockname()[1])
            assert sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 5) == b"cubic"
            assert transfer_seconds() > 0.5
            assert private.traffic.lost_packets == 0
            private.set_uplink(Uplink(loss_percent=5))
            transfer_seconds()
        assert private.traffic.lost_packets > 0
        assert private.traffic.sent_bytes > 1_000_000 > 10 * public.traffic.sent_bytes


async def test_stages_and_drafter_take_the_times_of_their_tables(tmp_path):
    pair = cached_pair(tmp_path, PROFILE.width, 2)
    with emulated_machines(Gpus(PROFILE, 2), 2, Uplink(delay_ms=20)) as machines:
        async with swarm(machines, str(pair.target)) as nodes, nodes.user(pair.drafter) as user:
            plain = await user.ask(random_prompt(0, 40), 8, speculation="off")
            drafted = await user.ask(random_prompt(1, 8), 8, speculation="blocking", lookahead=2)
    assert plain.stats["prompt_tokens"] == 40
    assert sum(piece.rows for piece in passes(plain.prefill)) == 2 * 40
    for piece in passes(plain.prefill):
        assert piece.device_seconds == pytest.approx((20 if piece.rows == 1 else 26 + 2 * piece.rows) / 2000)
    assert plain.tpot_ms > 20 + 2 * 20
    assert [piece.reuses_graph for piece in passes(plain.decode)] == [False] * 2 + [True] * 12
    assert fmean(piece.device_seconds for piece in passes(drafted.decode, of_stages=False)) == pytest.approx(0.003)


async def test_a_drafter_and_the_stage_of_its_machine_share_one_gpu(tmp_path):
    """The drafter's prefill and the stage's start together, and each alone would take a second."""
    pair = cached_pair(tmp_path, PROFILE.width, 2)
    per_row = {1: 10, 100: 1000}
    with emulated_machines(Gpus(Profile(PROFILE.width, per_row, per_row), 2), 1, Uplink()) as machines:
        async with swarm(machines, str(pair.target)) as nodes, nodes.user(pair.drafter) as user:
            request = await user.ask(random_prompt(0, 100), 16, speculation="blocking", lookahead=2)
    work = sum(piece.device_seconds for piece in (*request.prefill, *request.decode))
    assert work > 2
    assert request.stats["seconds"] > work - 0.1, "only the drafter's last pass may outlast the request"


async def test_passes_with_a_high_fixed_cost_stay_large_although_they_end_after_their_call(tmp_path):
    pair, uploading = cached_pair(tmp_path, PROFILE.width, 2), {1: 10, 31: 20, 32: 300, 512: 330}
    with emulated_machines(Gpus(Profile(PROFILE.width, uploading, PROFILE.drafter), 2), 1, Uplink()) as machines:
        async with swarm(machines, str(pair.target)) as nodes, nodes.user("none") as user:
            request = await user.ask(random_prompt(0, 1000), 1)
    assert len(passes(request.prefill)) <= 3


async def test_the_tenth_turn_of_a_long_tool_loop_costs_the_drafter_only_its_new_tokens(tmp_path):
    pair, fast = cached_pair(tmp_path, 32, 2), {1: 20, 2: 20.01}
    with emulated_machines(Gpus(Profile(32, fast, {1: 1, 2: 1}), 2), 1, Uplink()) as machines:
        async with swarm(machines, str(pair.target)) as nodes, nodes.user(pair.drafter) as user:
            for turn in range(1, 11):
                request = await user.ask(random_prompt(0, 2000 * turn), 8, caller="agent", speculation="blocking", lookahead=2)
    rows = sum(piece.rows for piece in passes((*request.prefill, *request.decode), of_stages=False))
    print(f"the drafter computed {rows} rows for 2,000 new tokens")
    assert 2000 <= rows <= 1.2 * 2000


async def test_a_client_on_a_stages_machine_knows_that_they_share_a_gpu(tmp_path):
    pair = cached_pair(tmp_path, PROFILE.width, 2)
    with emulated_machines(Gpus(PROFILE, 2), 2, Uplink()) as machines:
        async with swarm(machines, str(pair.target)) as nodes, nodes.user(pair.drafter, at=1) as user:
            policy = (await user.ask(random_prompt(0, 8), 8)).stats["policy"]
    assert 0 < policy["gpu_share"] < 1
    assert policy["drafter_sharing"] == 0


LLAMA_LOOP_WITH_BACKEND = """
import ctypes, os, runpy
from dsd_engine.llama_cpp.native.library import find
library = ctypes.CDLL(str(find()), ctypes.RTLD_GLOBAL)
if "GGML_BACKEND_PATH" in os.environ:
    assert library.ggml_backend_load(os.environb[b"GGML_BACKEND_PATH"])
runpy.run_module("testbed.reference.llama_loop", run_name="__main__")
"""


@pytest.mark.parametrize(("has_local_gpu", "pass_seconds"), [(True, 0.020), (False, 0.003)])
async def test_llama_cpp_computes_the_target_on_the_local_gpu_and_a_drafter_beside_it(tmp_path, has_local_gpu, pass_seconds):
    pair = cached_pair(tmp_path, PROFILE.width, 2)
    with emulated_machines(Gpus(PROFILE, 2, drafter_layers=2), 1, Uplink()) as machines:
        [machine] = machines.all
        launcher = *machine.launcher, *(machine.with_local_gpu() if has_local_gpu else ())
        async with JsonProcess(*launcher, sys.executable, "-c", LLAMA_LOOP_WITH_BACKEND, pair.target, 1, 1) as loop:
            tpot_seconds = await loop.ask([[1], 4, 1])
        pieces = machines.log.since(0)
    assert {piece.is_stage for piece in pieces} == {has_local_gpu}
    assert [piece.device_seconds for piece in pieces] == pytest.approx([pass_seconds] * len(pieces))
    assert tpot_seconds > pass_seconds


def test_only_stages_get_cpu_tags_of_their_own():
    def tag(role, launcher=()):
        program = "from dsd_core.network.cpu_tag import cpu_tag; print(cpu_tag(bytes(16)))"
        return subprocess.run([*launcher, sys.executable, "-c", program, role], capture_output=True, check=True).stdout

    real = tag("dsd_node")
    with emulated_machines(Gpus(PROFILE, 2), 1, Uplink()) as machines:
        launcher = machines.all[0].launcher
        assert tag("dsd_client", launcher) == real
        assert len({real, tag("dsd_node", launcher), tag("dsd_node", launcher)}) == 3


def test_rpc_is_cut_where_dsd_is():
    assert tensor_split(2, 2) == "0.5,2.5"
    assert tensor_split(12, 3) == "3.5,4,5.5"


async def test_deep_agent_turns_cost_the_stages_and_the_drafter_only_their_new_tokens(quiet, tmp_path, capsys):
    vocabulary, template = build_family("bpe-gguf", tmp_path).file, tmp_path / "chat.jinja"
    template.write_text(TEMPLATE)
    sizes = f"--agents 2 --depths 1,3000 --runs 2 --attempts 1 --tokens 32 --models {tmp_path}"
    files = f"--tokenizer={vocabulary}", f"--template={template}"
    await main(["agent_turns", *files, *sizes.split(), "--flags=--speculation blocking --lookahead 2"])
    shallow, shallow_work, counts, deep, deep_work, _ = rows_of(capsys.readouterr().out)
    assert int(shallow[1]) < DRAFTER_CONTEXT < int(deep[1])
    assert float(counts[3]) == 0, "a Llama replays nothing"
    assert 0 < int(deep[2]) < 700, "a turn's uncached tokens, of a small vocabulary"
    assert int(deep[2]) < int(deep_work[4]) < 1000, "the drafter's rows per turn"
    assert min(map(float, deep_work[5:])) > 0, "each kind of process is counted"
    assert float(deep_work[2]) > float(shallow_work[2]) + 2, "attention to 16,000 cells adds 4 ms to a stage's pass"


def test_the_hosts_time_is_that_in_which_no_gpu_computes():
    def piece(started, seconds, is_stage=True):
        return Piece(started, is_stage, True, True, 1, seconds, 0.0)

    prefill, overlapping_draft = piece(9.0, 0.5), piece(10.2, 0.15, is_stage=False)
    pieces = [prefill, overlapping_draft, *(piece(started, 0.1) for started in (10.0, 10.2, 10.5, 10.7))]
    turn = Turn(0, 0, 3, 0, 0.0, gaps_ms=[500, 500], first_token_at=10.0)
    assert host_ms_per_round(turn, pieces, stages=2) == pytest.approx((1000 - 450) / 2)


async def test_a_hybrids_head_drafts_and_its_replays_are_counted(tmp_path, capsys):
    vocabulary, template = build_family("bpe-gguf", tmp_path).file, tmp_path / "chat.jinja"
    template.write_text(TEMPLATE)
    sizes = f"--targets hybrid-head --profile moe-cuda --depths 1 --runs 1 --attempts 1 --tokens 32 --models {tmp_path}"
    files = f"--tokenizer={vocabulary}", f"--template={template}"
    await main(["agent_turns", *files, *sizes.split(), "--flags=--speculation blocking --lookahead 2"])
    _, _, (_, passes, _, replayed, _) = rows_of(capsys.readouterr().out)
    assert float(passes) < 0.8, "the head's drafts are mostly right"
    assert float(replayed) > 0


async def test_a_race_on_cards_has_late_inputs_after_a_title_and_can_leave_them_out(quiet, tmp_path, capsys, monkeypatch):
    vocabulary, template = build_family("bpe-gguf", tmp_path).file, tmp_path / "chat.jinja"
    template.write_text(TEMPLATE)
    sizes = f"--targets hybrid-head --profile dense-12gb --depths 1 --runs 1 --attempts 1 --tokens 32 --models {tmp_path}"
    monkeypatch.setenv("DSD_ACTIVATIONS", "fp32")  # On a busy host the link looks slow, and compression ends late inputs.
    options = f"--tokenizer={vocabulary}", f"--template={template}", "--flags=--speculation blocking --lookahead 2"
    await main(["agent_turns", *options, *sizes.split(), "--without-late-inputs"])
    printed = capsys.readouterr().out
    times, _, _, _, with_late, without_late, _ = rows_of(printed)
    assert "On 11.6+11, stage 2 has" in printed
    assert int(times[2]) < min(700, int(times[1])), "the title has cost the conversation none of its cached tokens"
    assert float(with_late[-1]) > 0 == float(without_late[-1])


async def test_acceptance_compares_a_draft_model_with_the_draft_cache(tmp_path, capsys):
    (tmp_path / "test.jsonl").write_text(lines(*({"question": question} for question in QUESTIONS)))
    target, drafter = f"{toy_model.TARGET_NAME}:Q8_0", f"{toy_model.DRAFTER_NAME}:Q8_0"
    files = ["--target", target, "--drafter", drafter, "--data", str(tmp_path)]
    sizes = "--datasets gsm8k --tokens 8 --machines 2 --slowdown 1 --link lan --profile moe-cuda --temperature 0.7"
    await main(["acceptance", *files, *sizes.split(), "--ask", QUESTIONS[0]])
    model, cache = rows_of(capsys.readouterr().out)
    assert (model[0], cache[0], cache[2]) == ("draft model", "draft cache", "1.00")
    assert float(model[2]) == pytest.approx(float(cache[1]) / float(model[1]), rel=0.02)
