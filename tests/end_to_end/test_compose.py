"""docker-compose.yml, without Docker: its commands, health checks and order of starting, as processes on loopback."""

import json
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
import time
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from tests.end_to_end.conftest import MARK, SECONDS, Commands, ended

ROOT = Path(__file__).parents[2]
SERVICES: dict[str, Any] = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]
NVIDIA = "docker-compose.nvidia.yml"
KEY = "a key that was chosen"


class Composed:
    """Each service on a loopback address of its own, so that ports are those of the file."""

    def __init__(self, commands: Commands, data: Path) -> None:
        self._commands = commands
        self._data = data
        network = f"127.{random.randint(1, 254)}.{random.randint(1, 254)}"
        self.hosts = {name: f"{network}.{number}" for number, name in enumerate(SERVICES, start=1)}

    def up(self, *names: str) -> None:
        """Start these services, each when what it depends on is healthy."""
        starts = TopologicalSorter({name: SERVICES[name].get("depends_on", {}) for name in names})
        starts.prepare()
        while starts.is_active():
            started = {name: self._start(name) for name in starts.get_ready()}
            for name, process in started.items():
                self._wait_until_healthy(name, process)
            starts.done(*started)

    def _start(self, name: str) -> "subprocess.Popen[str]":
        program, *arguments = shlex.split(SERVICES[name]["command"])
        return self._commands.start(
            program, *(self._on_loopback(word, name) for word in arguments), env=self._environment(name), stderr=None
        )

    def _wait_until_healthy(self, name: str, process: "subprocess.Popen[str]") -> None:
        _, program, *arguments = [self._on_loopback(word, name) for word in SERVICES[name]["healthcheck"]["test"]]
        check = [sys.executable, *([] if program == "python" else ["-m", program.replace("-", "_")]), *arguments]
        end = time.monotonic() + SECONDS
        while subprocess.run(check, env=self._environment(name), stderr=subprocess.DEVNULL).returncode != 0:
            assert process.poll() is None, f"{name} has ended"
            assert time.monotonic() < end, f"{name} is not healthy"
            time.sleep(1)

    def _on_loopback(self, word: str, own: str) -> str:
        word = re.sub(r"^([a-z][a-z0-9-]*)(?=:\d+$)", lambda name: self.hosts[name.group()], word)
        return re.sub(r"\b(0\.0\.0\.0|127\.0\.0\.1)\b", self.hosts[own], word)

    def _environment(self, name: str) -> dict[str, str]:
        """The file's variables, and for each service a volume of its own."""
        given = {key: re.sub(r"\$\{\w+:-(.*)\}", r"\1", value) for key, value in SERVICES[name]["environment"].items()}
        ours = {"DSD_API_KEY": KEY} if "DSD_API_KEY" in given else {}
        if name == "volunteer":
            ours = {"DSD_JOIN": self.hosts["seed"], "DSD_NAME": "attic", "DSD_MEMORY": "1"}
        return os.environ | given | ours | {"XDG_DATA_HOME": str(self._data / name), MARK: self._commands.mark}


@pytest.mark.faults("load")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127.0.0.0/8")
def test_the_services_of_the_compose_file_complete_a_prompt_only_with_the_api_key(commands: Commands, tmp_path: Path) -> None:
    composed = Composed(commands, tmp_path)
    composed.up(*SERVICES.keys() - {"volunteer"})
    url = f"http://{composed.hosts['gateway']}:4180/v1/completions"
    question = {"model": "", "prompt": "Question: Tom has 3 bags of 5 marbles.", "max_tokens": 8, "temperature": 0}
    with httpx.Client(timeout=SECONDS) as http:
        assert http.post(url, json=question).status_code == 401
        http.headers["Authorization"] = f"Bearer {KEY}"
        question["model"] = http.get(url.replace("completions", "models")).json()["data"][0]["id"]
        answer = http.post(url, json=question).json()
        computed = http.get(f"http://{composed.hosts['stage-3']}:9100/metrics").text
        drafted = http.get(f"http://{composed.hosts['drafter']}:9100/metrics").text
    assert answer["usage"]["completion_tokens"] == 8
    assert float(re.search(r"(?m)^dsd_node_computed_nodes_total (\S+)", computed)[1]) > 8  # type: ignore[index]
    assert float(re.search(r"(?m)^dsd_node_draft_seconds_count (\S+)", drafted)[1]) > 0  # type: ignore[index]


@pytest.mark.faults("load")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127.0.0.0/8")
def test_the_volunteer_completes_the_swarm_that_its_variables_name(commands: Commands, tmp_path: Path) -> None:
    composed = Composed(commands, tmp_path)
    composed.up("seed")
    composed.up("volunteer")
    status = ended(commands.start("dsd-client", "status", "--join", composed.hosts["volunteer"]))
    assert ("attic" in status.out, "all 8 layers" in status.out) == (True, True), status


@pytest.mark.skipif(sys.platform == "win32", reason="the image has a POSIX shell")
def test_the_volunteer_refuses_to_start_without_a_swarm_to_join() -> None:
    command = [*(word.replace("$$", "$") for word in SERVICES["volunteer"]["entrypoint"]), "echo", "started"]
    refused = subprocess.run(command, env={"DSD_JOIN": "", "PATH": os.defpath}, capture_output=True, text=True)
    assert (refused.returncode, refused.stdout, "set DSD_JOIN" in refused.stderr) == (2, "", True)
    assert subprocess.check_output(command, env={"DSD_JOIN": "server.example.org", "PATH": os.defpath}) == b"started\n"


def test_every_service_has_a_health_check_and_a_volume_for_its_key() -> None:
    for name, service in SERVICES.items():
        assert service["healthcheck"]["test"], name
        assert f"{name}:/home/dsd/.local/share/dsd" in service["volumes"]
        assert ("models:/home/dsd/.cache/huggingface" in service["volumes"]) == (name != "relay")


def test_no_two_services_build_the_same_tag() -> None:
    assert [name for name, service in SERVICES.items() if "image" in service] == []


@pytest.mark.skipif(sys.platform == "win32", reason="the image has a POSIX shell")
def test_the_gateway_creates_logs_and_keeps_a_key_unless_it_is_given_one(tmp_path: Path) -> None:
    def start(given: str) -> list[str]:
        entrypoint = [word.replace("$$", "$") for word in SERVICES["gateway"]["entrypoint"]]
        environment = {"HOME": str(tmp_path), "DSD_API_KEY": given, "PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
        return subprocess.check_output([*entrypoint, "printenv", "DSD_API_KEY"], env=environment, text=True).splitlines()

    (volume := tmp_path / ".local/share/dsd").mkdir(parents=True)
    assert (start(KEY), list(volume.iterdir())) == ([KEY], [])
    logged, key = start("")
    assert (logged, len(key), (volume / "api-key").stat().st_mode & 0o077) == (f"API key: {key}", 32, 0)
    assert start("") == [logged, key]


@pytest.mark.faults("commands")
def test_every_variable_has_a_default_and_the_gateway_refuses_an_empty_key(commands: Commands) -> None:
    """Compose expands variables for every command, so a required one would break `down`, `logs` and `ps`."""
    variables = re.findall(r"\$(\{\w+.*?\}|\w+)", (ROOT / "docker-compose.yml").read_text().replace("$$", ""))
    assert variables
    assert [variable for variable in variables if not re.fullmatch(r"\{\w+:-.*\}", variable)] == []
    program, *arguments = shlex.split(SERVICES["gateway"]["command"])
    refused = ended(commands.start(program, *arguments, env=os.environ | {"DSD_API_KEY": ""}))
    assert "DSD_API_KEY" in refused.assert_failed(2)


def test_the_dockerfile_copies_existing_unignored_files_and_runs_as_non_root() -> None:
    steps = [shlex.split(line) for line in (ROOT / "Dockerfile").read_text().splitlines() if re.match("[A-Z]+ ", line)]
    copied = {source for word, *sources, _ in steps if word == "COPY" for source in sources}
    let_in = {line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    assert copied == let_in
    assert all((ROOT / source).exists() for source in copied)
    assert [name for word, *names in steps if word == "USER" for name in names] == ["dsd"]


def test_the_nvidia_override_sets_a_build_argument_of_the_dockerfile_for_every_node_with_a_model() -> None:
    override = yaml.safe_load((ROOT / NVIDIA).read_text())["services"]
    nodes = {name for name, service in SERVICES.items() if service["command"].startswith("dsd-node start")}
    assert set(override) == {"setup", *nodes}
    [argument] = {name for service in override.values() for name in service["build"]["args"]}
    steps = rf"(?m)^ARG {argument}=cpu\nARG (\w+)=https://.*/\${argument}\nRUN pip install .*--index-url .\$\1\b"
    assert re.search(steps, (ROOT / "Dockerfile").read_text())


def merged_services(*files: str) -> dict[str, Any]:
    """Return the services as Compose itself reads them."""
    program = ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]
    try:
        subprocess.run([*program, "version"], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("there is no docker compose here")
    command = [*program, *(f"--file={ROOT / file}" for file in files), "--profile=volunteer", "config", "--format=json"]
    return json.loads(subprocess.check_output(command, env=os.environ | {"TORCH_BUILD": ""}))["services"]


def test_docker_compose_gives_the_nodes_gpus_only_with_the_override() -> None:
    plain, merged = merged_services("docker-compose.yml"), merged_services("docker-compose.yml", NVIDIA)
    assert [name for name, service in plain.items() if "deploy" in service or "args" in service["build"]] == []
    assert merged.pop("gateway") == plain["gateway"]
    assert merged["seed"]["depends_on"]["setup"]["condition"] == "service_completed_successfully"
    for name, service in merged.items():
        [device] = service["deploy"]["resources"]["reservations"]["devices"]
        assert (device["driver"], service["build"]["args"]) == ("nvidia", {"TORCH_BUILD": "cu130"})
        own = {"models", name} if name in plain else set()
        assert {volume["source"] for volume in service["volumes"]} == {"llama-cpp", *own}
