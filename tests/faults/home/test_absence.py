"""The cost of blips, reboots and restarts to a conversation of 2,000 tokens, with real processes and a tiny random model."""

# ruff: noqa: F811

import http.client
import json
import random
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from threading import Event

import psutil
import pytest

from tests.faults.home.machines import MODEL, lan  # noqa: F401
from tests.faults.home.networks import EVERYWHERE, internet_fixture, programs_fixture  # noqa: F401
from tests.faults.home.test_up_running import STREAM, SWARM, ask, swarm_of
from tests.faults.nat.programs import SECONDS, wait_until
from tests.faults.week import model as tiny
from tests.faults.week.sockets import socket_in

DEPTH, ANSWER = 2000, 300
GATEWAY_PORT, METRICS_PORT = 4180, 9100
SMALL_MEMORY = ("--memory", "7MB", "--context-length", "3200")
CUT = """table inet cut { chain in { type filter hook input priority 0; iifname != "lo" drop; };
                          chain out { type filter hook postrouting priority 0; oifname != "lo" drop; }; }"""


@contextmanager
def response_of(program, port, path, body=None):
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.sock = socket_in(program.host)
        connection.sock.settimeout(SECONDS)
        connection.sock.connect(("127.0.0.1", port))
        connection.request("POST" if body else "GET", path, body and json.dumps(body), {"Content-Type": "application/json"})
        with connection.getresponse() as response:
            yield response


def rows_of(node):
    with response_of(node, METRICS_PORT, "/metrics") as response:
        return float(re.search(r"^dsd_node_computed_nodes_total (\S+)", response.read().decode(), re.MULTILINE)[1])


@contextmanager
def cut(program):
    program.host.run("nft", "-f", "-", stdin=CUT)
    try:
        yield
    finally:
        program.host.run("nft", "delete table inet cut")


def blip(program, seconds):
    with cut(program):
        time.sleep(seconds)


@contextmanager
def throttled(node):
    """Let a node compute for only 4 ms in every 0.7 s, so that its prefill outlasts a blip, as that of a large model does."""
    workers, is_over = psutil.Process(node.process.pid).children(recursive=True), Event()

    def throttle():
        while not is_over.wait(0.004):
            for worker in workers:
                worker.suspend()
            time.sleep(0.7)
            for worker in workers:
                worker.resume()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(throttle)
        try:
            yield
        finally:
            is_over.set()


class Swarm:
    """Nodes with `spans` and prefix caches on disk, and a gateway on a host of its own."""

    def __init__(self, internet, programs, model, spans, options=SMALL_MEMORY, *, drafter="none", sessions=1):
        self.nodes, origin = [], ("--private", "--model", str(model))
        for index, span in enumerate(spans):
            own = ("--name", "abc"[index], "--metrics", f"127.0.0.1:{METRICS_PORT}", *(("--layers", span) if span else ()))
            common = ("--wait", "--prefix-cache-disk", "1", "--sessions", str(sessions), *EVERYWHERE, *options)
            self.nodes.append(programs.node(internet.public_host(), *origin, *own, *common))
            if not index:
                origin = "--join", next(each for each in iter(self.nodes[0].next_message, None) if "join" in each)["join"]
        serve = ("dsd_client", "serve", "--wait", "--json", "--drafter", drafter, "--port", str(GATEWAY_PORT), *origin)
        self.gateway = programs.start(internet.public_host(), *serve)
        self.wait_until_ready()

    def wait_until_ready(self):
        def is_ready():
            time.sleep(0.5)
            with suppress(OSError), response_of(self.gateway, GATEWAY_PORT, "/ready") as response:
                return response.status == 200

        wait_until(is_ready)


class Chat:
    """A conversation after its first turn."""

    def __init__(self, swarm, *, on_disk=True):
        self.swarm, self.messages, self.text, self.comments, self.route = swarm, [], "", [], ()
        self.turn(8, words=DEPTH)
        time.sleep(6 * on_disk)

    def turn(self, tokens, words=60):
        """Send a turn, which must end whole, and return how many tokens of its prompt were prefilled."""
        self.messages.append({"role": "user", "content": "".join(random.choices("abcdefgh ", k=words))})
        body = {"messages": self.messages, "max_tokens": tokens, "stream": True, "stream_options": {"include_usage": True}}
        body["dsd"] = {"tokens": True}
        self.text, self.comments, usage = "", [], None
        with response_of(self.swarm.gateway, GATEWAY_PORT, "/v1/chat/completions", body) as response:
            assert response.status == 200, response.read()
            for line in map(bytes.decode, response):
                if line.startswith(":"):
                    self.comments.append(line)
                if line.startswith("data: {"):
                    event = json.loads(line[6:])
                    assert "error" not in event, event
                    usage, self.route = event.get("usage") or usage, event.get("dsd", {}).get("route") or self.route
                    self.text += "".join(choice["delta"].get("content") or "" for choice in event["choices"])
        assert usage["completion_tokens"] == tokens
        self.messages.append({"role": "assistant", "content": self.text})
        return usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]

    @property
    def last_stages(self):
        """The last stage of the latest turn, and then its replica, if any."""
        return sorted(self.swarm.nodes[1:], key=lambda node: not self.route[-1].startswith(f"{node.host.ip}:"))

    def during_answer(self, event):
        with ThreadPoolExecutor(1) as thread:
            self.text = ""
            turn = thread.submit(self.turn, ANSWER)
            wait_until(lambda: self.text or turn.done())
            assert not turn.done(), turn.result()
            event()
            return turn.result()

    def during(self, event):
        """Send a turn two seconds into `event`."""
        with ThreadPoolExecutor(1) as thread:
            turn = thread.submit(lambda: time.sleep(2) or self.turn(8))
            event()
            return turn.result()


@pytest.fixture
def start(internet, programs, tmp_path, monkeypatch):
    monkeypatch.setattr(tiny, "CONTEXT_TOKENS", 16384)
    tiny.Model("tiny").write(path := tmp_path / "tiny.gguf")
    return lambda *arguments: Swarm(internet, programs, path, *arguments)


@contextmanager
def no_second_prefill(swarm):
    before = list(map(rows_of, swarm.nodes))
    yield
    assert all(rows_of(node) - rows < ANSWER + DEPTH / 4 for node, rows in zip(swarm.nodes, before, strict=True))


def test_a_spare_turns_no_blip_into_a_prefill_and_takes_over_from_a_dead_stage(start):
    chat = Chat(swarm := start(["0:6", "6:12", "6:12"]))
    with no_second_prefill(swarm):
        chat.during_answer(lambda: blip(swarm.gateway, 10))
    with no_second_prefill(swarm):
        chat.during(lambda: blip(chat.last_stages[0], 3))
    used, spare = chat.last_stages
    chat.during_answer(used.end)
    assert chat.last_stages[0] is spare


def test_an_answer_returns_from_a_slow_spare_to_the_stage_that_is_back(start):
    chat = Chat(start(["0:6", "6:12", "6:12"]))
    used, spare = chat.last_stages

    def event():
        blip(used, 10)
        shown = len(chat.text)
        assert wait_until(lambda: len(chat.text) > shown) < 12

    with throttled(spare):
        assert chat.during_answer(event) < 150, "only the new message is prefilled"
    assert chat.last_stages[0] is used


def test_a_restarted_gateway_finds_each_conversation_on_its_replica(start):
    swarm, chats = start(["0:6", "6:12", "6:12"]), []
    for away in swarm.nodes[1:]:
        with cut(away):
            chats += [Chat(swarm, on_disk=False), Chat(swarm, on_disk=False), Chat(swarm)]
        time.sleep(10)
    swarm.gateway.end(signal.SIGTERM)
    swarm.gateway.restart()
    swarm.wait_until_ready()
    assert [chat.turn(8) < DEPTH / 4 for chat in chats] == [True] * 6


@pytest.mark.waits
def test_without_a_spare_requests_wait_for_an_outage_and_for_a_restart(start):
    chat = Chat(swarm := start(["0:6", "6:12"]))
    last = swarm.nodes[1]
    for seconds in (10, 75):
        with no_second_prefill(swarm):
            chat.during_answer(lambda seconds=seconds: blip(last, seconds))
    last.end(signal.SIGTERM)
    assert chat.during(lambda: time.sleep(14) or last.restart()) < DEPTH / 4
    assert any(line.startswith(": waiting: b (layers 6:12)") for line in chat.comments)


@pytest.mark.wall_time
def test_an_outage_moves_no_layers_to_a_machine_that_has_a_shorter_context(start):
    """The nodes time their layers. On a busy host one may seem four times as slow, and is then rightly left out."""
    swarm = start([None, None], ("--memory", "13MB", "--context-length", "8000"))
    first, last = swarm.nodes
    first.end(signal.SIGTERM)
    first._arguments = (*first._arguments[:-1], "512")  # Now it could hold the whole model.
    first.restart()
    swarm.wait_until_ready()
    chat = Chat(swarm)
    assert len(chat.route) == 2
    moves = first.log.count("moving from layers")
    chat.during_answer(lambda: blip(last, 50))
    assert chat.turn(8) < DEPTH / 4
    assert first.log.count("moving from layers") == moves


def test_a_turn_waits_for_dsd_down_and_up_even_if_its_own_machine_restarts_meanwhile(lan):
    desk, attic, laptop = machines = [lan.machine(name, memory="1") for name in ("desk", "attic", "laptop")]
    for machine, layers in zip(machines, ("0:3", "3:6", "6:8"), strict=True):
        machine.environment |= {"DSD_LAYERS": layers, "DSD_SPECULATION": "off"}
    first = desk.up(MODEL, "--drafter=none")
    for machine in (attic, laptop):
        machine.up(*first.invitations[1], "--drafter=none")
    first.wait_for("^ready: ")
    # The gateway names a stage by its address until it has probed it with its record at hand.
    wait_until(lambda: "laptop" in json.dumps(swarm_of(desk)))
    assert ask(desk)
    for restarts in (False, True):
        laptop.dsd("down")
        if restarts:
            desk.dsd("down")
            desk.up().wait_for(r"^waiting: laptop \(layers 6:8\)")
            wait_until(lambda: desk.start(sys.executable, "-c", SWARM, stderr=subprocess.DEVNULL).wait() == 0)  # It listens.
        with desk.start(sys.executable, "-c", STREAM, stdout=subprocess.PIPE) as stream:
            waiting = next(line for line in stream.stdout if line.startswith(": waiting: "))
            laptop.up()
            rest = stream.stdout.read()
        assert waiting.startswith(": waiting: laptop (layers 6:8) ")
        assert (": resumed\n" in rest, '"error"' in rest, rest.endswith("data: [DONE]\n\n")) == (True, False, True), rest[-300:]
