"""Every command of the GGUF path, in a real install that install.sh made without torch and transformers."""

import json
import shlex
import shutil
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from huggingface_hub import constants

from dsd_engine.weights import toy_model
from testbed.machines import user
from testbed.processes import spawn
from tests.end_to_end.test_demo import compared
from tests.ports import free_port

PROMPT = "Question: Mia has 12 shells. She finds 7 more. How many shells does Mia have?\nAnswer:"
NODE = ("start", "--listen", "127.0.0.1:0", "--json", "--no-lan", "--no-port-mapping")
SECONDS = 180


class Install:
    """Runs the commands of one install, given as the words that start `dsd-node` and `dsd-client`."""

    def __init__(self, home, node, client):
        self.home, self.node, self.client = str(home), node, client
        self.environment = user.user_environment(home) | {"HF_HOME": constants.HF_HOME, "COLUMNS": "120"}

    def run(self, *command, text=""):
        options = {"env": self.environment, "cwd": self.home, "timeout": SECONDS}
        return subprocess.run(command, input=text, capture_output=True, text=True, **options)

    def output(self, *command, text=""):
        ended = self.run(*command, text=text)
        assert ended.returncode == 0, ended
        return ended.stdout

    def started(self, *command, **streams):
        return spawn(command, env=self.environment, cwd=self.home, text=True, **streams)

    @contextmanager
    def serving(self, *options):
        """Start a node with a data directory of its own, and yield its ready message."""
        data = f"{self.home}/data-{free_port()}"
        with self.started(*self.node, *NODE, "--data-dir", data, *options, stdout=subprocess.PIPE) as node:
            yield json.loads(node.stdout.readline())

    def generate(self, join, *options):
        return json.loads(self.output(*self.client, "generate", "--join", join, "--json", *options, PROMPT))


@pytest.fixture(scope="module")
def size(tmp_path_factory):
    """The home directory of a fresh install, and the benchmark's figures for it in MB."""
    if (uv := shutil.which("uv")) is None:
        pytest.skip("uv is not installed")
    home = tmp_path_factory.mktemp("Zoë's home")
    table = user.measure(home, Path(uv))
    yield home, dict(zip(table.columns[0].cells, map(int, table.columns[1].cells), strict=True))
    shutil.rmtree(home)


@pytest.fixture
def light(size, tmp_path):
    programs = size[0] / ".local/bin"
    return Install(tmp_path, [programs / "dsd-node"], [programs / "dsd-client"])


@pytest.fixture
def full(tmp_path_factory):
    install = Install(tmp_path_factory.mktemp("full"), *([sys.executable, "-m", name] for name in ("dsd_node", "dsd_client")))
    install.environment["PYTHONPATH"] = str(user.CHECKOUT)
    return install


def the_line(ended):
    assert ended.returncode != 0
    assert "Traceback" not in ended.stderr
    return ended.stderr.splitlines()[-1]


def test_the_install_has_no_torch_and_is_small(size):
    home, megabytes = size
    packages = {path.name for path in home.glob(".local/lib/dsd/env/lib/*/site-packages/*")}
    assert packages & {"xllamacpp", "torch", "transformers"} == {"xllamacpp"}
    assert 100 < megabytes["installed"] <= megabytes["after the demo, with its bytecode"] <= 400


def test_the_toy_pair_serves_every_client(light, full):
    with ExitStack() as stack:
        ready = stack.enter_context(light.serving("--layers", "0:4"))
        join = ready["join"]
        stack.enter_context(light.serving("--layers", "4:8", "--join", join))
        stack.enter_context(light.serving("--role", "drafter", "--join", join))
        assert ready["model"] == "dsd-embedded:F32"
        local, remote = light.generate(join), light.generate(join, "--drafter", "swarm")
        for result in (local, remote, full.generate(join)):
            assert "19" in result["text"]
            assert result["stats"]["accepted"] > 0
        assert local["stats"]["drafter"].startswith("dsd-embedded-drafter:F32")
        assert "ngram" not in remote["stats"]["drafter"]
        assert "19" in light.output(*light.client, "chat", "--join", join, text=PROMPT[10:-8])

        port = free_port()
        gateway = stack.enter_context(
            light.started(*light.client, "serve", "--join", join, "--port", str(port), stderr=subprocess.PIPE)
        )
        assert any(line.startswith("ready") for line in gateway.stderr)
        schema = {"name": "answer", "schema": {"enum": ["yes", "no"]}}
        body = {
            "messages": [{"role": "user", "content": "Is <|user|> text?"}],
            "response_format": {"type": "json_schema", "json_schema": schema},
        }
        url, headers = f"http://127.0.0.1:{port}/v1/chat/completions", {"content-type": "application/json"}
        with urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers), timeout=60) as answer:
            assert json.loads(json.load(answer)["choices"][0]["message"]["content"]) in ("yes", "no")


def test_the_default_embedding_model_is_converted_and_runs(light, size):
    program = """if True:
        import sys
        from dsd_client import SyncClient
        with SyncClient(sys.argv[1]) as client:
            print(*client.embed(["Bees make honey.", "The tide is low."]) @ client.embed("What do bees make?"))
    """
    light.environment["HF_HOME"] = f"{light.home}/hub"
    with light.serving() as ready:
        near, far = map(float, light.output(size[0] / ".local/lib/dsd/env/bin/python", "-c", program, ready["join"]).split())
    assert near > 2 * far > 0  # test_sentence_transformers.py checks the exact vectors


def test_plan_and_doctor_need_no_model(light):
    assert "qwen3 on llama.cpp" in light.output(*light.node, "plan")
    assert "dsd-embedded:F32" in light.output(*light.node, "doctor", "--listen", "127.0.0.1:0")


def test_the_dsd_command_is_installed(light, size):
    assert "--join" in light.output(size[0] / ".local/bin/dsd", "up", "--help")


def test_both_halves_of_the_demo_run(light, smollm2):
    out = light.output(*light.client, "demo", "--delay", "1")
    assert "SmolLM2: " in out
    assert len(compared(out)) == 2


def test_a_safetensors_model_gets_one_line_with_the_command_for_this_environment(light, size, tmp_path):
    model = shutil.copytree(toy_model.DRAFTER, tmp_path / "model")
    for command in ([*light.node, *NODE], [*light.node, "plan"], [*light.client, "generate", "Hello"]):
        ended = light.run(*command, "--model", model)
        assert (ended.returncode, len(ended.stderr.splitlines())) == (7, 1), ended
        words = shlex.split(the_line(ended).partition("run: ")[2])
        assert words[:5] == ["uv", "pip", "install", "--python", str(size[0] / ".local/lib/dsd/env/bin/python")]


def test_a_peer_without_torch_refuses_a_pytorch_swarm_with_an_install_command(light, full):
    with full.serving() as ready:
        assert ready["model"] == toy_model.TARGET_NAME
        for command in ([*light.node, *NODE], [*light.client, "generate", "Hello"]):
            for model in ((), ("--model", toy_model.TARGET_NAME)):
                assert "PyTorch; run: uv pip install" in the_line(light.run(*command, "--join", ready["join"], *model))
