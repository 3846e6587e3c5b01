"""`dsd-node start` and `dsd-client generate` as subprocesses."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tokenizers import Tokenizer, models

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_core.address import Address
from dsd_core.network.joining.join_token import JoinToken
from tests.conftest import TinyModel
from tests.end_to_end.conftest import SECONDS, Commands, Generate, ended

PROMPT = "question: how many shells"
STATS = (
    "prompt_tokens new_tokens drafted accepted recovered bonus rejections frames wasted near_ties seconds "
    "seconds_to_first_token tokens_per_second bytes_sent bytes_received reroutes seed acceptance_mode"
)


# -- answers -----------------------------------------------------------------------------------------------------------


def test_generate_writes_the_text_to_stdout_and_stats_to_stderr(
    generate: Generate, target: TinyModel, drafter: TinyModel
) -> None:
    found = generate(PROMPT, "--drafter", str(drafter), "--max-new-tokens", "20")
    prompt = target.tokenizer(PROMPT)["input_ids"]
    answer = target.greedy(prompt, 20).token_ids
    whole = target.tokenizer.decode(prompt + answer, skip_special_tokens=True)
    assert (found.code, found.out) == (0, whole.removeprefix(PROMPT).rstrip("\N{REPLACEMENT CHARACTER}") + "\n")
    speeds = r"[\d.]+ tokens/s, TTFT \d+ ms, then [\d.]+ tokens/s"
    figures = rf"\[20 tokens in [\d.]+ s, {speeds}, \d+ frames(, \d+ of \d+ drafts accepted)?, seed \d+\]"
    assert re.fullmatch(figures, found.err.strip())


@pytest.mark.faults("commands")
def test_json_prints_one_object_with_stats_and_logprobs(generate: Generate, target: TinyModel) -> None:
    found = generate(PROMPT, "--max-new-tokens", "20", "--json", "--temperature", "0.8", "--seed", "7", "--logprobs", "2")
    assert (found.code, found.err) == (0, "")
    [line] = found.out.splitlines()
    answer = json.loads(line)
    assert set(answer) == {"text", "token_ids", "finish_reason", "stats", "logprobs"}
    assert set(STATS.split()) <= set(answer["stats"])
    assert answer["finish_reason"] == "length"
    assert answer["stats"]["new_tokens"] == len(answer["token_ids"]) == len(answer["logprobs"]) == 20
    assert answer["stats"]["seed"] == 7
    assert all(len(entry["top"]) == 2 for entry in answer["logprobs"])


@pytest.mark.faults("commands")
def test_json_lines_prints_each_chunk_and_then_the_result(generate: Generate, nodes: LocalSwarm) -> None:
    found = generate(PROMPT, "--max-new-tokens", "20", "--json-lines", "--speculation", "off")
    assert (found.code, found.err) == (0, "")
    *chunks, answer = [json.loads(line) for line in found.out.splitlines()]
    assert len(chunks) >= 20
    assert [token for chunk in chunks for token in chunk["token_ids"]] == answer["token_ids"]
    assert "".join(chunk["text"] for chunk in chunks) == answer["text"]
    for chunk in chunks:
        assert set(chunk) == {"token_ids", "text", "origin", "route"}
        assert chunk["route"] == nodes.addresses
        assert len(chunk["origin"]) == len(chunk["token_ids"])
    assert set(answer["stats"]) >= set(STATS.split())


@pytest.mark.faults("commands")
def test_the_model_defaults_to_the_one_that_the_swarm_serves(
    generate: Generate, commands: Commands, nodes: LocalSwarm, target: TinyModel
) -> None:
    given = ("--max-new-tokens", "8", "--json", PROMPT)
    joins = [option for token in nodes.joins for option in ("--join", token)]
    found = commands.run("dsd-client", "generate", *joins, *given)
    assert found.code == 0, found.err
    assert json.loads(found.out)["token_ids"] == json.loads(generate(*given).out)["token_ids"]
    assert json.loads(commands.run("dsd-client", "status", *joins, "--json").out)["model"] == str(target)


@pytest.mark.faults("commands")
def test_a_seed_gives_the_same_text_with_and_without_speculation(generate: Generate, drafter: TinyModel) -> None:
    given = (PROMPT, "--max-new-tokens", "20", "--temperature", "1", "--seed", "3")
    assert generate(*given, "--drafter", str(drafter)).out == generate(*given, "--speculation", "off").out


# -- exit codes --------------------------------------------------------------------------------------------------------


@pytest.mark.faults("commands")
@pytest.mark.parametrize(
    "arguments",
    [
        ["--speculation", "eager", "x"],
        ["--acceptance", "lax", "x"],
        ["--no-such-option", "x"],
        ["--max-new-tokens", "many", "x"],
        ["--temperature", "warm", "x"],
        [],
    ],
    ids=" ".join,
)
def test_a_malformed_command_line_exits_with_code_2(commands: Commands, arguments: list[str]) -> None:
    found = commands.run("dsd-client", "generate", *arguments)
    assert found.code == 2
    assert found.out == ""
    assert "Traceback" not in found.err
    assert found.err.strip().splitlines()[-1].startswith("Error: ")


@pytest.mark.faults("commands")
def test_an_insecure_or_malformed_listen_address_exits_with_code_2(commands: Commands) -> None:
    for listen in ("0.0.0.0:4100", "nonsense"):
        found = commands.run("dsd-node", "start", "--insecure-loopback", "--listen", listen)
        assert listen in found.assert_failed(2)


@pytest.mark.faults("commands")
def test_a_new_peer_is_announced_only_on_first_contact(
    commands: Commands, target: TinyModel, nodes: LocalSwarm, tmp_path: Path
) -> None:
    joins = [option for address in nodes.addresses for option in ("--join", address)]
    command = ["dsd-client", "generate", *joins, "--model", str(target), "--data-dir", str(tmp_path), PROMPT]
    assert commands.run(*command).err.count("for the first time") == len(nodes.addresses)
    assert "for the first time" not in commands.run(*command).err


@pytest.mark.faults("commands")
def test_a_malformed_join_address_exits_with_code_2(commands: Commands) -> None:
    assert "HOST:PORT" in commands.run("dsd-client", "generate", "--join", "nowhere:", "x").assert_failed(2)


@pytest.mark.faults("commands")
@pytest.mark.parametrize("option", [["--seed", "-1"], ["--max-new-tokens", "-300"]], ids=" ".join)
def test_an_out_of_range_value_exits_with_code_2(generate: Generate, option: list[str]) -> None:
    found = generate(*option, "x")
    found.assert_failed(2)
    assert found.out == ""


@pytest.mark.faults("commands")
def test_an_unreachable_peer_exits_with_code_3(commands: Commands, target: TinyModel) -> None:
    with socket.create_server(("127.0.0.1", 0)) as bound:
        address = f"127.0.0.1:{bound.getsockname()[1]}"
    assert address in commands.run("dsd-client", "generate", "--join", address, "--model", str(target), "x").assert_failed(3)


@pytest.mark.faults("commands")
def test_an_unknown_model_exits_with_code_5(commands: Commands, nodes: LocalSwarm) -> None:
    found = commands.run("dsd-client", "generate", "--join", nodes.joins[0], "--model", "nobody/nothing-of-this-name", "x")
    assert "nobody/nothing-of-this-name" in found.assert_failed(5)


@pytest.mark.faults("commands")
def test_layers_beyond_the_model_exit_with_code_8(commands: Commands) -> None:
    found = commands.run("dsd-node", "start", "--model", "dsd-embedded", "--layers", "3:9", "--listen", "127.0.0.1:0")
    assert "0:8" in found.assert_failed(8)


@pytest.mark.faults("commands")
def test_uncovered_layers_exit_with_code_9(commands: Commands, nodes: LocalSwarm, target: TinyModel) -> None:
    """The wait is announced at once and is short."""
    found = commands.run("dsd-client", "generate", "--join", nodes.joins[0], "--model", str(target), "x")
    waiting, message = found.err.splitlines()
    assert found.code == 9
    assert "no peer continues from layer 2 of 4; waiting for one that may be coming, 3 s at most" in waiting
    assert "2:4" in message


@pytest.mark.faults("commands")
def test_a_request_beyond_the_context_length_exits_with_code_10(generate: Generate) -> None:
    found = generate("--max-new-tokens", "9000", "x")
    found.assert_failed(10)
    assert found.out == ""


@pytest.mark.faults("commands")
def test_a_drafter_that_shares_few_tokens_exits_with_code_11(generate: Generate, drafter: TinyModel, tmp_path: Path) -> None:
    other = tmp_path / "other"
    shutil.copytree(drafter.directory, other)
    words = {f"word{number}": number for number in range(300)}
    Tokenizer(models.WordLevel(words, unk_token="word0")).save(str(other / "tokenizer.json"))
    assert "shares too few tokens" in generate("--drafter", str(other), "x").assert_failed(11)


@pytest.mark.faults("commands")
def test_a_port_in_use_exits_with_code_12(commands: Commands, nodes: LocalSwarm, target: TinyModel) -> None:
    found = commands.run("dsd-node", "start", "--model", str(target), "--listen", nodes.addresses[0])
    assert nodes.addresses[0] in found.assert_failed(12)


@pytest.mark.faults("commands")
def test_a_directory_without_safetensors_exits_with_code_16(commands: Commands, target: TinyModel, tmp_path: Path) -> None:
    shutil.copy(target.directory / "config.json", tmp_path)
    (tmp_path / "pytorch_model.bin").write_bytes(b"\x80pickle")
    found = commands.run("dsd-node", "start", "--model", str(tmp_path), "--listen", "127.0.0.1:0")
    assert "safetensors" in found.assert_failed(16)


# -- signals -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def own_nodes(commands: Commands, target: TinyModel, tmp_path: Path) -> list[tuple[subprocess.Popen[str], dict[str, str]]]:
    """Two nodes that a test may kill, and what they said when they were ready."""
    started = [
        commands.start(
            "dsd-node", "start", "--model", str(target), "--layers", layers, "--listen", "127.0.0.1:0", "--json",
            "--data-dir", str(tmp_path / layers[0]),
            stderr=subprocess.DEVNULL,
        )
        for layers in ("0:3", "3:4")
    ]  # fmt: skip
    return [(node, _ready(node)) for node in started]


def _ready(node: subprocess.Popen[str]) -> dict[str, str]:
    assert node.stdout is not None
    ready: dict[str, str] = json.loads(node.stdout.readline())
    return ready


def _long_answer(commands: Commands, target: TinyModel, addresses: list[str], *more: str) -> subprocess.Popen[str]:
    """A command in the middle of an answer: it has shown some of it."""
    joins = [option for address in addresses for option in ("--join", address)]
    arguments = [*joins, "--model", str(target), "--speculation", "off", "--max-new-tokens", "480", *more, PROMPT]
    return commands.start("dsd-client", "generate", *arguments)


@pytest.mark.faults("commands")
def test_a_killed_node_ends_generate_with_partial_output_and_code_3(
    commands: Commands, target: TinyModel, own_nodes: list[tuple[subprocess.Popen[str], dict[str, str]]]
) -> None:
    (first, living), (last, dying) = own_nodes
    answering = _long_answer(commands, target, [living["join"], dying["join"]], "--timeout", "1")
    assert answering.stdout is not None
    begun = answering.stdout.read(30)
    last.kill()
    found = ended(answering)
    waiting, message = found.err.splitlines()
    assert found.code == 3
    assert "waiting for other peers" in waiting, "who reads is told at once why nothing comes"
    assert dying["address"] in message
    whole = target.tokenizer.decode(
        target.greedy(target.tokenizer(PROMPT)["input_ids"], 480).token_ids, skip_special_tokens=True
    )
    shown = (begun + found.out).removesuffix("\n")
    assert len(shown) >= 30
    assert whole.startswith(shown.rstrip("\N{REPLACEMENT CHARACTER}"))
    # The node that is left has given the session up, and ends when it is told to.
    first.send_signal(signal.SIGTERM)
    assert first.wait(SECONDS) == 0


@pytest.mark.faults("commands")
def test_the_json_ready_line_has_the_address_join_token_and_layers(commands: Commands, target: TinyModel) -> None:
    node = commands.start(
        "dsd-node", "start", "--model", str(target), "--layers", "1:3", "--listen", "127.0.0.1:0", "--json",
    )  # fmt: skip
    ready = _ready(node)
    memory = {"layout", "context_tokens", "drafter_bytes", "spilled_bytes"}
    assert set(ready) == {"event", "address", "peer_id", "join", "model", "layers", "reachability", "relays"} | memory
    assert (ready["reachability"], ready["relays"]) == ("untested", [])
    assert (ready["event"], ready["model"], ready["layers"]) == ("ready", str(target), [1, 3])
    assert JoinToken.decode(ready["join"]).seeds == ((Address.parse(ready["address"]), ready["peer_id"]),)
    assert int(ready["address"].removeprefix("127.0.0.1:")) > 0
    node.send_signal(signal.SIGTERM)
    found = ended(node)
    assert (found.code, found.out) == (0, "")
    assert "Traceback" not in found.err


@pytest.mark.faults("commands")
def test_ctrl_c_stops_a_node_with_code_130(commands: Commands, target: TinyModel) -> None:
    node = commands.start("dsd-node", "start", "--model", str(target), "--listen", "127.0.0.1:0")
    assert node.stderr is not None
    assert "has no chat template" in node.stderr.readline()
    assert node.stderr.readline().startswith("ready: layers 0:4 of ")
    node.send_signal(signal.SIGINT)
    found = ended(node)
    assert found.code == 130
    assert "Traceback" not in found.err


@pytest.mark.faults("commands")
@pytest.mark.parametrize("form", [[], ["--json-lines"]], ids=["text", "lines"])
def test_ctrl_c_stops_generate_with_code_130(commands: Commands, nodes: LocalSwarm, target: TinyModel, form: list[str]) -> None:
    answering = _long_answer(commands, target, nodes.addresses, *form)
    assert answering.stdout is not None
    answering.stdout.read(30)
    answering.send_signal(signal.SIGINT)
    started = time.monotonic()
    found = ended(answering)
    assert found.code == 130
    assert "Traceback" not in found.err
    assert time.monotonic() - started < 10


@pytest.mark.faults("commands")
@pytest.mark.parametrize("command", [("dsd-client", "generate", "Hello"), ("dsd-node", "start", "--listen", "127.0.0.1:0")])
def test_ctrl_c_interrupts_a_stalled_hub_request(commands: Commands, tmp_path: Path, command: tuple[str, ...]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hub = {"HF_ENDPOINT": f"http://127.0.0.1:{silent.getsockname()[1]}", "HF_HOME": str(tmp_path)}
        endless = dict.fromkeys(("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"), "3600")  # Only Ctrl-C can end the request.
        asking = commands.start(*command, "--model", "some/model", env=os.environ | hub | endless)
        silent.settimeout(60)
        with silent.accept()[0]:
            asking.send_signal(signal.SIGINT)
            found = ended(asking)
    assert found.code == 130
    assert "Traceback" not in found.err


# -- help --------------------------------------------------------------------------------------------------------------


@pytest.mark.sampled("commands")
@pytest.mark.parametrize(("program", "command"), [("dsd_node", "start"), ("dsd_client", "generate"), ("dsd_launcher", "up")])
@pytest.mark.parametrize("line", ["--help", "--version", "COMMAND --help"])
def test_help_and_version_import_no_heavy_modules(program: str, command: str, line: str) -> None:
    arguments = line.replace("COMMAND", command).split()
    code = (
        f"import sys, {program}.__main__ as m; sys.argv[1:] = {arguments!r}\n"
        "try: m.main()\n"
        "except SystemExit as left: assert not left.code, left.code\n"
        "heavy = {'torch', 'grpc', 'transformers', 'numpy', 'rich', 'google.protobuf', 'pydantic'} & set(sys.modules)\n"
        "assert not heavy, heavy\n"
    )
    found = subprocess.run([sys.executable, "-W", "error", "-c", code], capture_output=True, text=True, timeout=SECONDS)
    assert (found.returncode, found.stderr) == (0, "")
    assert found.stdout


@pytest.mark.faults("commands")
def test_a_prompt_may_come_from_a_pipe(commands: Commands, target: TinyModel, join: list[str]) -> None:
    given = ["dsd-client", "generate", *join, "--max-new-tokens", "8", "--json"]
    said = commands.run(*given, PROMPT)
    assert said.code == 0, said.err
    for argument in ([], ["-"]):
        out, err = commands.start(*given, *argument, stdin=subprocess.PIPE).communicate(f"{PROMPT}\n", timeout=SECONDS)
        assert json.loads(out)["token_ids"] == json.loads(said.out)["token_ids"], err
