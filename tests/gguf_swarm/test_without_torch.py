"""From start to answer, commands for GGUF models need neither torch nor transformers."""

import json
import signal
import subprocess
import urllib.request
from pathlib import Path

import psutil
import pytest

from tests.end_to_end.conftest import Commands, commands, ended  # noqa: F401  # a fixture
from tests.engine.weights.gguf.twin import Twin
from tests.ports import free_port

PROMPT = "question: how many shells"
SECONDS = 30.0


@pytest.mark.faults("gguf")
def test_gguf_commands_run_without_torch(commands: Commands, target: Twin, tmp_path: Path) -> None:  # noqa: F811
    def start(*arguments: str, **options: object) -> subprocess.Popen[str]:
        return commands.start("tests.without_torch", *arguments, **options)

    node = start("dsd_node", "start", "--model", str(target), "--layers", "0:4", "--listen", "127.0.0.1:0", "--json")
    there = ["--join", json.loads(first_line(node))["join"], "--model", str(target)]
    port, said = free_port(), tmp_path / "said"
    said.write_text(PROMPT)
    gateway = start("dsd_client", "serve", *there, "--port", str(port))
    with said.open() as spoken:
        asked = [
            start("dsd_client", "generate", *there, "--max-new-tokens", "8", "--drafter", str(target), "--json", PROMPT),
            start("dsd_client", "chat", *there, "--max-new-tokens", "8", stdin=spoken),
            start("dsd_client", "status", *there, "--json"),
        ]
    generated, *others = map(ended, asked)
    assert [each.code for each in (generated, *others)] == [0, 0, 0], [each.err for each in (generated, *others)]
    prompt = target.tokenizer(PROMPT)["input_ids"]
    expected = target.greedy(prompt, 8)
    expected.assert_same(json.loads(generated.out)["token_ids"])
    assert gateway.stderr is not None
    assert "has no chat template" in gateway.stderr.readline()
    assert gateway.stderr.readline().startswith("ready")
    assert completion(port, str(target)) == json.loads(generated.out)["text"]
    processes = [psutil.Process(node.pid), *psutil.Process(node.pid).children(recursive=True)]
    resident = sum(process.memory_full_info().pss for process in processes)
    assert resident < 150e6, "beside a model, whose weights and keys take next to nothing here"
    for each in (gateway, node):
        each.send_signal(signal.SIGTERM)
        assert "Traceback" not in ended(each).err


def first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, process.communicate()[1]
    return line


def completion(port: int, model: str) -> str:
    """Return a completion from the gateway."""
    question = json.dumps({"model": model, "prompt": PROMPT, "max_tokens": 8}).encode()
    url, headers = f"http://127.0.0.1:{port}/v1/completions", {"content-type": "application/json"}
    with urllib.request.urlopen(urllib.request.Request(url, question, headers), timeout=SECONDS) as answer:
        return str(json.load(answer)["choices"][0]["text"])
