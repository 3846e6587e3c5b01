"""Three volunteers and a drafter follow the status page and docs/SWARMS.md, with real SmolLM2, while a user chats."""

import os
import re
import shlex
import shutil
import threading
import time
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from unittest.mock import patch

import pytest
from huggingface_hub import constants

from dsd_core.local_state.totals import read_totals
from tests.faults.nat.guide import Guide, until_printed
from tests.faults.nat.network import internet_or_skip
from tests.faults.nat.programs import Programs, wait_until

MEMORY_GIB = "0.2"
"""Too little for the whole model, so every pipeline has a volunteer."""
QUESTION = "What is the capital of France?"
MAX_TURNS, PAUSE_SECONDS = 400, 1.5


class OwnDisks(Programs):
    """Gives each person a model cache and settings of their own. The namespaces reach no hub, so all have its files."""

    def start(self, host, *arguments, user):
        disk = self._directory / user
        if not disk.exists():
            shutil.copytree(Path(constants.HF_HOME, "dsd/commits"), disk / "models/dsd/commits")
            (disk / "models/hub").symlink_to(constants.HF_HUB_CACHE)
        own = {"HF_HOME": str(disk / "models"), "XDG_CONFIG_HOME": str(disk / "config"), "XDG_STATE_HOME": str(disk)}
        with patch.dict(os.environ, own | {"HF_HUB_OFFLINE": "1", "BROWSER": "true", "OMP_NUM_THREADS": "1"}):
            return super().start(host, *arguments, user=user)


class Chat:
    """One conversation in one `dsd-client chat`, which a thread keeps going."""

    def __init__(self, program):
        self.program, self.answers, self.longest_seconds = program, [], 0.0
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._keep_asking)
        self._thread.start()

    def _keep_asking(self):
        while len(self.answers) < MAX_TURNS and not self._ends.wait(PAUSE_SECONDS):
            began_at = time.monotonic()
            print(QUESTION, file=self.program.process.stdin, flush=True)
            while (line := self.program.next_line()).isspace():
                pass
            if not line:
                return
            self.answers.append(line.strip())
            if len(self.answers) > 1:  # The first includes the client's start.
                self.longest_seconds = max(self.longest_seconds, time.monotonic() - began_at)

    def goes_on(self):
        """Wait for an answer to a question that is asked from now on."""
        count = len(self.answers) + 2
        wait_until(lambda: len(self.answers) >= count or not self._thread.is_alive())
        assert len(self.answers) >= count, self.program.log

    def close(self):
        self._ends.set()
        self._thread.join()
        self.program.process.stdin.close()


@pytest.fixture
def internet(tmp_path):
    with closing(internet_or_skip(tmp_path)) as created:
        yield created


@pytest.fixture
def programs(internet, tmp_path, monkeypatch):
    """The service manager is a stand-in that starts nothing."""
    (systemctl := tmp_path / "bin/systemctl").parent.mkdir()
    systemctl.write_text("#!/bin/sh\n")
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(systemctl.parent), prepend=os.pathsep)
    with closing(OwnDisks(tmp_path)) as created:
        yield created


def printed_by(done):
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]
    return done.stdout


def test_a_chat_goes_on_while_one_volunteer_pauses_and_another_leaves_and_returns(smollm2, internet, programs, tmp_path):
    people = "volunteer", "visitor", "desktop", "drafter", "user"
    hosts = {"founder": internet.public_host()} | {name: internet.home().host() for name in people}
    guide = Guide(programs, hosts, {"8": MEMORY_GIB})

    def stages():
        return [each for each in guide.shown().get("machines", ()) if each["state"] == "serving"]

    def attic():
        return next((each for each in stages() if each["name"] == "attic"), None)

    founder = guide.type("founder$ dsd-node start")
    until_printed(founder, r"^waiting: no node holds layers")
    guide.type("founder$ dsd-client serve")
    wait_until(lambda: guide.shown().get("join_command"))
    page = guide.shown()
    assert (page["is_ready"], "smollm2" in page["model"].lower()) == (False, True)

    volunteer = guide.type("volunteer$ dsd-node start --join")
    until_printed(volunteer, r"^this node: needed")
    visitor = guide.run("visitor", page["join_command"], "--memory", MEMORY_GIB)
    desktop = guide.type("desktop$ dsd up")
    drafter = guide.type("drafter$ dsd-node start")
    assert desktop.next_line().startswith("This is a public swarm")
    wait_until(lambda: len(stages()) == 4)
    until_printed(drafter, r"^ready: drafting with .*(?i:smollm2)")
    printed_by(guide.type("user$ dsd-client status"))
    assert "Paris" in printed_by(guide.type("user$ dsd-client chat", "--temperature", "0"))

    chat_command = guide.shown()["chat_command"]
    drafts = "--drafter", "swarm", "--schedule", "rounds"  # On these CPUs, no chosen schedule would ask for a draft.
    words = *shlex.split(chat_command)[1:], *drafts, "--temperature", "0", "--max-new-tokens", "10"
    with closing(Chat(programs.start(hosts["user"], "dsd_client", *words, user="user"))) as chat:
        chat.goes_on()
        paused = printed_by(guide.type("volunteer$ dsd pause", on="visitor"))
        assert re.match(r"paused: until \d\d:\d\d on .*; its memory is free", paused)
        wait_until(lambda: len(stages()) == 3)
        chat.goes_on()

        assert printed_by(guide.type("volunteer$ dsd down")) == "stopped; `dsd-node start` starts it again\n"
        assert volunteer.process.wait(10) == 0
        before = read_totals(tmp_path / "volunteer/dsd/node-4100")
        chat.goes_on()

        volunteer = guide.type("volunteer$ dsd-node start")
        printed_by(guide.type("volunteer$ dsd resume", on="visitor"))
        wait_until(lambda: len(stages()) == 4)
        chat.goes_on()
    assert chat.program.process.wait(30) == 0, chat.program.log
    assert [answer for answer in chat.answers if "Paris" not in answer] == []

    assert min(before.served_seconds, before.served_requests, before.computed_tokens, before.sent_bytes) > 0
    page, returned = guide.shown(), attic()
    assert returned["memory_bytes"] == int(float(MEMORY_GIB) * 2**30)
    statuses = {name: printed_by(guide.type("volunteer$ dsd status", on=name)) for name in ("volunteer", "desktop", "drafter")}
    assert int(re.search(r"^served: (\d+) request", statuses["volunteer"], re.MULTILINE)[1]) >= before.served_requests
    assert ("\nserved: " in statuses["desktop"], "this node: in use" in statuses["drafter"]) == (True, True), statuses
    log = printed_by(guide.type("volunteer$ dsd logs"))
    assert ("this node: needed" in log, "France" in log) == (True, False)
    assert not list(tmp_path.glob("desktop/dsd/home/node/prefix-cache/*"))

    for name, program in (("volunteer", volunteer), ("desktop", desktop), ("drafter", drafter)):
        printed_by(guide.type("volunteer$ dsd down", on=name))
        assert program.process.wait(10) == 0
    printed_by(guide.type("volunteer$ dsd service install"))
    unit = (tmp_path / "volunteer/config/systemd/user/dsd.service").read_text()
    _, _, _, *words = shlex.split(re.search(r"^ExecStart=(.*)$", unit, re.MULTILINE)[1])
    service = programs.start(hosts["volunteer"], *words, user="volunteer")
    until_printed(service, r"^ready: ", count=service.log.count("\nready: ") + 1)
    wait_until(attic)
    printed_by(guide.type("volunteer$ dsd service uninstall"))
    assert service.process.wait(10) == 0
    assert "smollm2" in printed_by(guide.type("volunteer$ dsd models")).partition("stored by DSD")[2].lower()
    assert printed_by(guide.type("volunteer$ dsd rm")).startswith("freed ")
    assert not list(tmp_path.glob("volunteer/models/dsd/spans/*/*.gguf"))

    print(*statuses.values(), f"{len(chat.answers)} answers, the slowest in {chat.longest_seconds:.1f} s", before, sep="\n")
    logs = [each.log for each in (founder, volunteer, visitor, drafter)] + [(tmp_path / "desktop/dsd/home/dsd.log").read_text()]
    assert re.findall(r"Traceback|\[error", "".join(logs)) == []
    assert {line.split()[2] for line in guide.untyped} == {"use", "revoke"}  # test_hosted_swarm.py types these.
    assert [total for total, earlier in asdict(before).items() if returned[total] < earlier] == []
    assert [each["served_requests"] > 0 for each in page["drafters"]] == [True]
