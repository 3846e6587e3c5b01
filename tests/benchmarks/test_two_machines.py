"""The prompts and the report of `two_machines`, and its wait for a server."""

import asyncio
import json
import sys
from dataclasses import replace

import pytest

from benchmarks.two_machines import servers
from benchmarks.two_machines.command import fixed_spans
from benchmarks.two_machines.prompts import KINDS, prompt_of
from benchmarks.two_machines.report import DSD, PLAIN, Result, Task, print_report
from benchmarks.two_machines.requests import Timing
from benchmarks.two_machines.servers import Rival, has_draft_model
from dsd_core.errors import DsdError, UsageError
from testbed.emulation.internet import unavailable


@pytest.fixture
def data(tmp_path):
    datasets = {
        "mt_bench": [{"turns": [f"Tell story {number}."]} for number in range(2)],
        "gsm8k": [{"question": f"What is {number}{' plus one' * 100}?"} for number in range(2)],
        "humaneval": [{"prompt": f"def f{number}():\n", "canonical_solution": "    pass\n"} for number in range(4)],
    }
    for name, records in datasets.items():
        (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, records)))
    return tmp_path


def result(system, kind, seconds, text="Yes.", tokens=10):
    return Result(system, Task(kind, 0, 0.0), Timing(seconds, seconds, seconds, 5, tokens, text, 0.0, {}))


def test_no_prompt_is_asked_twice_and_edits_use_other_functions_than_code(data):
    assert len({prompt_of(data, kind, index) for kind in KINDS for index in range(2)}) == 2 * len(KINDS)
    assert "def f0():\n```" in prompt_of(data, "code", 0)
    assert "def f3():\n    pass\n```" in prompt_of(data, "edit", 0)


@pytest.mark.parametrize("kind", KINDS)
def test_a_prompt_beyond_the_dataset_is_refused(data, kind):
    with pytest.raises(UsageError, match=f"no {kind} prompt number 4"):
        prompt_of(data, kind, 4)


def test_the_report_compares_with_the_best_rpc_and_names_the_worst_request(capsys):
    plain, drafting, alone = (str(Rival.parse(text)) for text in ("8", "8:both3", "0"))
    seconds = {DSD: (0.1, 0.025), PLAIN: (0.09, 0.09), plain: (0.12, 0.12), drafting: (0.2, 0.05), alone: (0.01, 0.01)}
    results = [result(system, KINDS[index], own[index]) for system, own in seconds.items() for index in range(2)]
    print_report([*results, result(DSD, "chat", 0.0, tokens=1)])
    printed = capsys.readouterr().out
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in printed.splitlines() if line.startswith("│")]
    assert {row[0]: row[-2:] for row in rows} == {
        "chat": ["RPC 8", "1.20"],
        "math": ["RPC 8:both3", "2.00"],
        "all": ["RPC 8:both3", "2.00"],
    }
    assert "DSD's TPOT is 50.0 ms, and 100.0 with RPC 8:both3: 2.00 times the speed (95 %: 2.00 to 2.00)." in printed
    assert "The worst request had 0.90 times the speed of plain decoding. 2 of 2 texts agree." in printed


def test_each_time_is_compared_with_the_setting_that_is_best_for_it(capsys):
    results = []
    for system, ttft, tpot in ((DSD, 1.0, 0.05), ("RPC tensors", 0.9, 0.1), ("RPC 8", 2.0, 0.06)):
        own = [result(system, kind, tpot) for kind in KINDS]
        results += [replace(each, timing=replace(each.timing, ttft=ttft)) for each in own]
    print_report(results)
    printed = capsys.readouterr().out
    assert "TPOT is 50.0 ms, and 60.0 with RPC 8: 1.20 times" in printed
    assert "TTFT is 1000.0 ms, and 900.0 with RPC tensors: 0.90 times" in printed


@pytest.mark.parametrize(
    ("text", "name", "hosts", "options"),
    [
        ("tensors", "RPC tensors", ["first", "second"], "-sm tensor"),
        ("tensors:model2", "RPC tensors:model2", ["first", "second"], "-devd RPC0"),
        ("8:model2", "RPC 8:model2", ["second"], "-ngl 9"),
        ("0", "one machine", [], ""),
    ],
)
def test_a_rival_has_the_servers_and_options_of_its_split(text, name, hosts, options):
    rival = Rival.parse(text)
    assert (str(rival), list(rival.rpc_machines(["first", "second"]))) == (name, hosts)
    assert options in " ".join(map(str, [*rival.split_options(), *rival.draft_options("drafter.gguf")]))


def test_layers_are_fixed_wherever_the_nodes_would_not_split_the_model():
    assert fixed_spans(24, None, None, has_drafter=True) == fixed_spans(24, None, "lan", has_drafter=True) == ()
    assert fixed_spans(24, None, "home", has_drafter=True) == ("0:12", "12:24")
    assert fixed_spans(24, None, None, has_drafter=False) == ("0:12", "12:24")
    assert fixed_spans(24, 11, None, has_drafter=True) == ("0:11", "11:24")
    with pytest.raises(UsageError, match="only 24 layers"):
        fixed_spans(24, 24, None, has_drafter=True)


def test_a_shorter_answer_does_not_shorten_the_rivals_whole_turn(capsys):
    own = [result(DSD, kind, 0.05, tokens=10) for kind in KINDS]
    print_report([*own, *(result(str(Rival.parse("8")), kind, 0.1, tokens=2) for kind in KINDS)])
    assert "DSD's whole turn is 500.0 ms, and 1000.0 with RPC 8: 2.00 times the speed" in capsys.readouterr().out


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: network namespaces")
@pytest.mark.skipif(bool(unavailable()), reason=str(unavailable()))
@pytest.mark.faults("benchmarks")
@pytest.mark.parametrize("dying", ["llama-server", "ggml-rpc-server"])
async def test_a_server_that_dies_at_its_start_is_reported_at_once_with_its_exit_status(tmp_path, dying):
    for name in ("llama-server", "ggml-rpc-server"):
        (tmp_path / name).write_text("#!/bin/sh\n" + ("echo loading >&2; kill -ILL $$" if name == dying else "exec sleep 100"))
        (tmp_path / name).chmod(0o755)
    with servers.machines(tmp_path, None) as pair, pytest.raises(DsdError, match=rf"{dying} has ended .*SIGILL.*-4.*loading"):
        async with asyncio.timeout(60), servers.llama_server(pair, tmp_path, tmp_path / "model", None, Rival.parse("8")):
            pass


@pytest.mark.skipif(bool(unavailable()), reason=str(unavailable()))
@pytest.mark.faults("benchmarks")
async def test_the_rivals_first_token_does_not_wait_for_a_copy_of_the_previous_kv_cache(tmp_path):
    (tmp_path / "llama-server").write_text('#!/bin/sh\necho "$@" >&2; exit 1')
    (tmp_path / "llama-server").chmod(0o755)
    with servers.machines(tmp_path, None) as pair, pytest.raises(DsdError, match="--cache-ram 0"):
        async with asyncio.timeout(60), servers.llama_server(pair, tmp_path, tmp_path / "model", None, Rival.parse("0")):
            pass


def test_timing_waits_until_the_draft_model_has_loaded():
    sources = None, "the draft cache", "SmolLM2-135M-Instruct-Q8_0.gguf"
    assert [has_draft_model({"drafts": {"source": source}}) for source in sources] == [False, False, True]
