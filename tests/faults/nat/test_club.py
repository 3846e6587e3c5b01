"""Runs the club of docs/SWARMS.md in four homes behind routers. The toy model stands in for the named one."""

import json
import re
import shlex
import sys
import time
from contextlib import ExitStack, closing

from dsd_core.local_state.home_files import HomeFiles
from tests.documents.test_documents import blocks
from tests.faults.home.machines import MEMORY_GIB, MODEL, Machine
from tests.faults.nat.programs import ROOT, wait_until

HOMES = ("north", "east", "south", "guest")
QUESTION = "Mia has 3 shells and finds 4 more. How many shells does she have?"
REVOCATION_SECONDS = 60
GET = """
import sys, urllib.request as web
request = web.Request(sys.argv[1], headers={"x-api-key": sys.argv[2]})
print(web.build_opener(web.ProxyHandler({})).open(request).read().decode())
"""


def commands_in(document, word):
    """Return the document's first console block that has `word`."""
    return next(block for block in blocks(document, "console") if word in block)


def assert_no_warnings(*running):
    """Check the terminal, the log and the page of each machine and its `dsd up`."""
    for machine, up in running:
        up.wait_for("^ready: ")
        written = up.output + (machine.home / "dsd.log").read_text()
        assert re.findall(r"(?i)^.*(?:warning|error|failed|Traceback).*$", written, re.MULTILINE) == []
        owner_key = HomeFiles(machine.home).owner_key()  # A revocation may have replaced the printed one.
        own, swarm = (
            json.loads(machine.host.run(sys.executable, "-c", GET, f"{machine.state['url']}/v1/dsd/{route}", owner_key))
            for route in ("machine", "swarm")
        )
        assert [each["problem"] for each in (own, *swarm["peers"]) if each["problem"]] == []
        assert (swarm["outage"], swarm["waiting"]) == (None, None)


class Tutorial:
    """Types the document's commands in their order."""

    def __init__(self, machines, public_ip, commands):
        self._machines = machines
        self._stand_ins = {
            "smollm2": MODEL,
            "Qwen/Qwen3-8B-GGUF:Q4_K_M": MODEL,
            "home.example.org:4100": f"{public_ip}:4100",
            "server.example.org": public_ip,
            "0.2": MEMORY_GIB,
            "north.example.org:4100": f"{public_ip}:4100",
            "What is the capital of France?": QUESTION,
            "8": "40",
        }
        self.remaining = re.findall(r"^(\w+)\$ dsd (.*)$", commands, re.MULTILINE)

    def type(self, beginning):
        """Run the next command, which must have this beginning. Return a running `dsd up`, or the output of any other."""
        home, line = self.remaining.pop(0)
        assert f"{home}$ dsd {line}".startswith(beginning)
        name, *arguments = (self._stand_ins.get(word, word) for word in shlex.split(line))
        if name in ("up", "relay"):
            return self._machines[home].up(*arguments, command=name)
        done = self._machines[home].dsd(name, *arguments)
        print(f"{home}$ dsd {line}\n{done.stdout}{done.stderr}")
        assert done.returncode == 0, done.stderr
        if name == "invite":
            self._stand_ins[f"{arguments[0].upper()}_CODE"] = done.stdout.split()[-1]
        return done.stderr + done.stdout if name == "revoke" else done.stdout


def test_three_friends_form_a_club_invite_a_guest_and_revoke_a_member(internet, tmp_path):
    with ExitStack() as stack:
        homes = {name: internet.home() for name in HOMES}
        machines = {name: Machine(home.host(), tmp_path / name, MEMORY_GIB) for name, home in homes.items()}
        for machine in machines.values():
            stack.enter_context(closing(machine))
        for port in (4100, 5100):
            homes["north"].forward(port, machines["north"].host)
        steps = (ROOT / "docs/SWARMS.md").read_text("utf-8").partition("\n## A club\n")[2].partition("\n#")[0]
        tutorial = Tutorial(machines, homes["north"].router.ip, steps)

        north = tutorial.type("north$ dsd up")
        north.wait_for("^waiting: no node holds layers")
        tutorial.type("north$ dsd invite east --serve")
        tutorial.type("north$ dsd invite south --serve")
        assert "the swarm has been told" in tutorial.type("north$ dsd revoke --shared")
        east = tutorial.type("east$ dsd up")
        east.wait_for("^ready: ")
        south = tutorial.type("south$ dsd up")
        south.wait_for("^serving: ")
        south.wait_for("^ready: ")
        north.wait_for("^ready: ")
        status = tutorial.type("east$ dsd status")
        assert "losing north would end the swarm, since it alone relays for east and south" in status

        tutorial.type("north$ dsd invite guest")
        guest = tutorial.type("guest$ dsd up")
        guest.wait_for("^ready: ")
        assert "3 + 4 = 7" in tutorial.type("guest$ dsd chat")
        assert machines["guest"].peers() == ["east", "north", "south"]
        assert_no_warnings(*zip(machines.values(), (north, east, south, guest), strict=True))

        revoked_at = time.monotonic()
        tutorial.type("north$ dsd revoke south")
        assert south.process.wait(REVOCATION_SECONDS) == 2
        assert "the founder has revoked the invitation of south" in south.output.splitlines()[-1]
        wait_until(lambda: machines["east"].peers() == ["east", "north"])
        print(f"south was out after {time.monotonic() - revoked_at:.1f} s")
        assert time.monotonic() - revoked_at < REVOCATION_SECONDS
        rows = [line.split() for line in tutorial.type("north$ dsd invitations").splitlines()]
        assert [" ".join([row[0], *row[3:]]) for row in rows[1:4]] == ["east valid east", "south revoked", "guest valid"]
        assert rows[4][-1] == "retired"

        wait_until(lambda: machines["guest"].dsd("status").returncode == 0)
        assert "3 + 4 = 7" in tutorial.type("guest$ dsd chat")
        assert tutorial.remaining == []
        refused = machines["guest"].dsd("chat", QUESTION, "--trust", "east", "--timeout", "3")
        assert "(founder) is not in --trust" in refused.stderr
        assert [up.process.poll() for up in (north, east, guest)] == [None] * 3

        assert machines["north"].dsd("revoke", "guest").returncode == machines["guest"].dsd("down").returncode == 0
        guest = machines["guest"].up()
        assert guest.process.wait(REVOCATION_SECONDS) == 4
        assert "the founder has revoked the invitation of guest" in guest.output.splitlines()[-1]
