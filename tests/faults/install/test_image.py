"""The Dockerfile's image runs the services of docker-compose.yml in network namespaces, without Docker's engine."""

import json
import re
import shlex
import shutil
import subprocess
import time
from contextlib import ExitStack, closing, suppress
from graphlib import TopologicalSorter

import psutil
import pytest
import yaml

from testbed.machines.user import CHECKOUT
from testbed.processes import KILL, spawn
from tests.faults.install.buildah import Buildah
from tests.faults.nat.network import internet_or_skip

ALL_SERVICES = yaml.safe_load((CHECKOUT / "docker-compose.yml").read_text())["services"]
SERVICES = {name: service for name, service in ALL_SERVICES.items() if "profiles" not in service}
"""The services that `docker compose up` starts."""
USER_ID = 10001
START_SECONDS = 600
"""Four nodes import PyTorch at once."""
CHECK_SECONDS = 5
"""Each health check starts Python, and would otherwise take a core from the service that it waits for."""
QUESTION = {"prompt": "Question: Tom has 3 bags of 5 marbles.", "max_tokens": 8, "temperature": 0}


class Compose:
    """Does what `docker compose up` does, with the file's own commands, names, ports, variables and volumes."""

    def __init__(self, buildah, container, home, directory):
        self._buildah, self._container, self._directory = buildah, container, directory
        self._running = ExitStack()
        self.hosts = {name: home.host() for name in SERVICES}
        (directory / "hosts").write_text("".join(f"{host.ip} {name}\n" for name, host in self.hosts.items()))

    def up(self):
        """Start each service when those that it depends on are healthy."""
        order = TopologicalSorter({name: service.get("depends_on", {}) for name, service in SERVICES.items()})
        order.prepare()
        while order.is_active():
            started = {name: self._start(name) for name in order.get_ready()}
            for name, process in started.items():
                self._wait_until_healthy(name, process)
            order.done(*started)

    def log(self, name):
        return (self._directory / f"{name}.log").read_text()

    def processes(self):
        namespaces = (host.namespace for host in self.hosts.values())
        listed = "".join(subprocess.check_output(["ip", "netns", "pids", each], text=True) for each in namespaces)
        return [process for process in psutil.process_iter(["cmdline", "uids"]) if str(process.pid) in listed.split()]

    def close(self):
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self._running.close()

    def _start(self, name):
        entrypoint = [word.replace("$$", "$") for word in SERVICES[name].get("entrypoint", [])]
        command = self._command(name, [*entrypoint, *shlex.split(SERVICES[name]["command"])])
        with (self._directory / f"{name}.log").open("w") as log:
            return self._running.enter_context(spawn(command, stop=KILL, stdin=subprocess.DEVNULL, stdout=log, stderr=log))

    def _wait_until_healthy(self, name, process):
        _, *check = SERVICES[name]["healthcheck"]["test"]
        deadline = time.monotonic() + START_SECONDS
        while subprocess.run(self._command(name, check), stdin=subprocess.DEVNULL, capture_output=True).returncode:
            assert process.poll() is None, self.log(name)
            assert time.monotonic() < deadline, self.log(name)
            time.sleep(CHECK_SECONDS)

    def _command(self, name, words):
        service = SERVICES[name]
        defaults = {key: re.sub(r"\$\{\w+:-(.*)\}", r"\1", value) for key, value in service["environment"].items()}
        options = [
            *(f"--env={key}={value}" for key, value in defaults.items()),
            *(f"--volume={self._volume(*volume.split(':'))}" for volume in service["volumes"]),
            *(f"--cap-drop={capability}" for capability in service["cap_drop"]),
            "--no-hosts",
            f"--volume={self._directory}/hosts:/etc/hosts:ro",
        ]
        return ["ip", "netns", "exec", self.hosts[name].namespace, *self._buildah.command(self._container, options, words)]

    def _volume(self, name, target):
        """A new volume is a copy of the image's directory, with its owner."""
        volume = self._directory / f"volume-{name}"
        if not volume.exists():
            subprocess.run(["cp", "--archive", f"{self._buildah.files_of(self._container)}{target}", volume], check=True)
        return f"{volume}:{target}"


@pytest.fixture
def compose(tmp_path):
    buildah = Buildah(tmp_path / "buildah")
    with closing(internet_or_skip(tmp_path, "curl")) as internet, ExitStack() as cleanup:
        cleanup.callback(shutil.rmtree, tmp_path / "buildah", ignore_errors=True)  # It takes several GB.
        yield cleanup.enter_context(closing(Compose(buildah, buildah.build(), internet.home(), tmp_path)))


def test_the_image_runs_the_compose_files_swarm_without_root_and_its_gateway_answers(compose):
    compose.up()
    key = re.search(r"(?m)^API key: (\S+)$", compose.log("gateway"))[1]

    def call(path, *options):
        url = f"http://127.0.0.1:4180/v1/{path}"
        curl = "curl", "--silent", "--noproxy", "*", "--max-time", "120"
        return json.loads(compose.hosts["gateway"].run(*curl, url, *options))

    authorised = "--header", f"Authorization: Bearer {key}"
    assert "error" in call("models")
    model = call("models", *authorised)["data"][0]["id"]
    answer = call("completions", *authorised, "--json", json.dumps({"model": model, **QUESTION}))
    assert answer["usage"]["completion_tokens"] == QUESTION["max_tokens"]
    assert len(answer["dsd"]["route"]) == 3

    programs = [each.info for each in compose.processes() if "".join(each.info["cmdline"]).startswith("/usr/local/bin/")]
    assert len(programs) >= len(SERVICES)
    assert {program["uids"].effective for program in programs} == {USER_ID}
    assert [name for name in SERVICES if "Traceback" in compose.log(name)] == []
