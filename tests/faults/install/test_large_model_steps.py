"""The README's commands up to its large model: installed programs, two network namespaces, and two virtual GPUs of 12 GB.

The cards have the memory that owners of RTX 3060s report, one on Linux and one on Windows.
The hub and the weights are stand-ins. test_first_steps.py takes the first steps with real weights.
"""

import base64
import json
import re
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from dsd_client.processing.output.answer_reserve import CLOSED_REASONING
from testbed.emulation.virtual_gpu.card import GIB, MIB
from testbed.emulation.virtual_gpu.hollow_catalogue import SMALL_REPOSITORY, _qwen_projector, files_of
from testbed.emulation.virtual_gpu.hollow_hub import hollow_hub
from testbed.emulation.virtual_gpu.machine import gaming_pc
from testbed.emulation.virtual_gpu.rig import hollow_directory, open_rig
from testbed.emulation.virtual_gpu.swarm import START_SECONDS, connect_to_hub
from testbed.emulation.virtual_gpu.vocabulary import words
from testbed.pictures import picture
from tests.documents.test_documents import HTTP_CALL, blocks, commands_in
from tests.faults.gguf.source_build import compiled_library
from tests.faults.home.machines import lan
from tests.faults.install.test_first_steps import installed, new_pc
from tests.faults.nat.programs import ROOT, wait_until
from tests.faults.week.sockets import socket_in

__all__ = ["installed", "lan"]

README = (ROOT / "README.md").read_text("utf-8")
ANSWER_TOKENS = 48
"""A hollow model never ends its answer, and the README's call sets no limit."""
MIN_CONTEXT, CLAUDE_CONTEXT = 32_768, 65_536
SNAPSHOTS, MIN_LATE_SHARE, MIN_REPLAYED_SHARE = 3, 0.75, 0.8
"""A quiet host has 90 % of late frames."""
MEASUREMENT_SECONDS = 2.5
"""A client keeps a stage's description for two seconds."""
CARDS = {
    "first": {"gib": 11_909 * MIB / GIB},
    "second": {"foreign_bytes": 12 * GIB - 10_268 * MIB, "spills": True},
}


@cache
def with_projector(repository):
    """The stand-in of the README's model gets a projector of the true size."""
    return {**files_of(repository), **({"mmproj-F16.gguf": _qwen_projector(5120)} if "Qwen3.8-27B" in repository else {})}


@pytest.fixture
def rig(default_library):
    """The cards run llama.cpp 1.0, as after `dsd setup` on a PC with a GPU. This group's default is the wheel."""
    with open_rig(default_library or compiled_library()) as opened:
        yield opened


@pytest.fixture
def pcs(rig, lan, installed):
    """Two PCs with empty homes and caches, and a stand-in hub on a third host of their LAN."""
    hub_host = lan.machine("hub").host
    listener = socket_in(hub_host)
    listener.bind((hub_host.ip, 0))
    with hollow_hub(with_projector, listener) as hub, hollow_directory() as caches:
        created = [new_pc(lan, name, installed) for name in CARDS]
        for pc in created:
            spec = gaming_pc(12)
            machine = rig.machine(replace(spec, cards=(replace(spec.cards[0], **CARDS[pc.directory.name]),)))
            pc.card = machine.card
            connect_to_hub(machine, hub, Path(caches, pc.directory.name))
            site = machine.folder / "site"
            (site / "testbed").symlink_to(ROOT / "testbed")  # With the checkout on Python's path, it would hide the install.
            pc.environment |= machine.environment | {"PYTHONPATH": str(site), "DSD_MAX_NEW_TOKENS": str(ANSWER_TOKENS)}
            machine.patch_workers(f"import sys; sys.path.insert(0, {str(site)!r})")  # The install has the real NVML.
            pc.script("claude", 'echo "claude has $CLAUDE_CODE_MAX_CONTEXT_TOKENS tokens"')
            pc.environment["PATH"] += f":{pc.directory}"
            del pc.environment["DSD_NO_LAN"], pc.environment["DSD_NO_PORT_MAPPING"]
        yield created
        for pc in created:
            pc.close()
            for terminal in sorted(pc.directory.glob("terminal-*")):
                print(f"--- {pc.directory.name}, {terminal.name}\n{terminal.read_text()}")


def run_in_another_terminal(pc, command):
    _, name, *arguments = command
    terminal = pc.up(*arguments, command=name)
    assert terminal.process.wait(START_SECONDS) == 0, terminal.output
    return terminal.output


def response_to(pc, curl):
    with pc.start("bash", "-c", curl, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        return json.loads(process.communicate(timeout=START_SECONDS)[0] or "{}")


def swarm_of(pc):
    return response_to(pc, "curl http://127.0.0.1:4180/v1/dsd/swarm")


def assert_split_answer(pc, model):
    """Wait until the PC's gateway offers `model`, and check the answer to the README's call."""

    def is_served():
        swarm = swarm_of(pc)
        return model in swarm.get("model", "").lower() and swarm["is_covered"] and swarm["context_length"]

    wait_until(is_served, START_SECONDS)
    [(_, call)] = HTTP_CALL.findall(README)
    response, swarm = response_to(pc, call), swarm_of(pc)
    print(pc.directory.name, response, swarm["context_length"], swarm["drafts"], [peer["layout"] for peer in swarm["peers"]])
    assert model in response["model"].lower()
    assert response["usage"]["completion_tokens"] == ANSWER_TOKENS
    assert response["choices"][0]["message"]["content"], "so few tokens are all reserved for the answer"
    assert len(response["dsd"]["route"]) == 2
    return response["dsd"]


def completion_of(pc, request, name="request"):
    (pc.directory / f"{name}.json").write_text(json.dumps(request))
    url = "http://127.0.0.1:4180/v1/chat/completions"
    return response_to(pc, f"curl {url} -H 'Content-Type: application/json' -d @{name}.json")


def answer_to(pc, content):
    return completion_of(pc, {"messages": [{"role": "user", "content": content}], "max_tokens": 2})


class Chat:
    """A conversation with the first PC's gateway."""

    def __init__(self, pcs, name):
        self._pcs, self._name, self._messages = pcs, name, []

    def turn(self, new_tokens, answer_tokens):
        self._messages.append({"role": "user", "content": words(new_tokens, f"{self._name} {len(self._messages)}")})
        response = completion_of(self._pcs[0], {"messages": self._messages, "max_tokens": answer_tokens}, self._name)
        self._messages.append({"role": "assistant", "content": response["choices"][0]["message"]["content"] or ""})
        return response

    def assert_turn_is_steady(self, after):
        """Take a short turn, whose frames must be late, and whose passes must replay their graphs with all planned drafts."""
        for pc in self._pcs:
            pc.card.reset_counts()
        response = self.turn(140, 160)
        usage, stats = response["usage"], response["dsd"]
        passes = [each for pc in self._pcs for each in pc.card.counts().passes if each.position >= usage["prompt_tokens"] - 1]
        replayed = sum(each.is_replayed for each in passes) / len(passes)
        [(rows, _)] = Counter(each.rows for each in passes).most_common(1)
        cached = usage["prompt_tokens_details"]["cached_tokens"]
        print(f"after {after}: {stats['late_frames']} of {stats['frames']} frames late, {replayed:.0%} replayed, {rows} rows")
        assert stats["late_frames"] >= MIN_LATE_SHARE * stats["frames"], after
        assert replayed >= MIN_REPLAYED_SHARE, after
        assert rows == 1 + SNAPSHOTS, after
        assert usage["prompt_tokens"] - cached < 500, after


def assert_an_agent_keeps_its_snapshots(pcs):
    layouts = [peer["layout"] for peer in swarm_of(pcs[0])["peers"]]
    assert min(int(re.search(r"(\d) snapshots", layout)[1]) for layout in layouts) == SNAPSHOTS
    assert not any("host memory" in layout for layout in layouts)

    agent = Chat(pcs, "agent")
    agent.turn(1500, 160)
    agent.assert_turn_is_steady("the first turn")
    Chat(pcs, "title").turn(200, 30)
    agent.assert_turn_is_steady("a title")
    subagent = Chat(pcs, "subagent")
    subagent.turn(900, 30)
    subagent.assert_turn_is_steady("the subagent's first turn")
    agent.assert_turn_is_steady("a subagent")
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: Chat(pcs, name).turn(200, 60), ["one", "two", "three"]))
    time.sleep(MEASUREMENT_SECONDS)
    agent.assert_turn_is_steady("three concurrent requests")


def assert_all_commands_give_one_context(pc):
    context = swarm_of(pc)["context_length"]
    models = response_to(pc, "curl http://127.0.0.1:4180/v1/models")["data"]
    plan = json.loads(run_in_another_terminal(pc, ["dsd", "plan", "--json"]).splitlines()[-1])
    assert (models[0]["max_model_len"], plan["swarm"]["context_length"]) == (context, context)
    assert f"{context:,}" in run_in_another_terminal(pc, ["dsd", "status"]).splitlines()[0]


def follow_the_advice_for_claude_code(pcs):
    by_name, launching = {pc.directory.name: pc for pc in pcs}, ["dsd", "launch", "claude"]
    warning = run_in_another_terminal(pcs[0], launching)
    found = re.search(r"which needs 65,536; run `(.*?)` on (.*?): the plan then has .*? (\d+) tokens/s", warning)
    assert found, warning
    *others, last = names = found[2].split(" and ")
    assert sorted(names) == sorted(CARDS)
    for name in others:
        assert f"not yet 65,536; run `{found[1]}` on {last}: " in run_in_another_terminal(by_name[name], found[1].split())
    report = run_in_another_terminal(by_name[last], found[1].split())
    reached = re.search(r"^context: ([\d,]+) tokens, at an estimated (\d+) tokens/s$", report, re.MULTILINE)
    assert reached, report
    assert int(reached[1].replace(",", "")) >= CLAUDE_CONTEXT
    assert int(reached[2]) >= 0.9 * int(found[3]), "the price is the one that was named"
    assert all(f"memory of {name}: " in report for name in CARDS)

    wait_until(lambda: (swarm_of(pcs[0])["context_length"] or 0) >= CLAUDE_CONTEXT, START_SECONDS)
    started = run_in_another_terminal(pcs[0], launching)
    assert int(re.fullmatch(r"claude has (\d+) tokens\n", started)[1]) >= CLAUDE_CONTEXT


def assert_screenshot_is_encoded_on_the_gpu(pc):
    url = f"data:image/png;base64,{base64.b64encode(picture(0, (1920, 1080))).decode()}"
    response = answer_to(pc, [{"type": "image_url", "image_url": {"url": url}}])
    assert response["usage"]["prompt_tokens"] > 900
    assert set(response["dsd"].get("warnings", ())) <= {CLOSED_REASONING}, "none says that the CPU has encoded it"


def test_two_real_cards_of_12_gb_serve_the_readmes_model_to_claude_code_and_then_a_second_model(pcs):
    first, second = pcs
    founding, joining, switching = (line for line in commands_in("".join(blocks("README.md", "console"))) if line[0] == "dsd")
    [adding] = re.findall(r"`(dsd up --also .*?)`", README)
    model = switching[-1]

    founder = first.up(*(word.replace("smollm2", SMALL_REPOSITORY) for word in founding[2:]))
    member = second.up(*(word.replace("CODE", founder.code) for word in joining[2:]))
    for up in (founder, member):
        up.wait_for("^ready: ")

    run_in_another_terminal(first, switching)
    answers = [assert_split_answer(pc, model) for pc in pcs]
    assert any("head" in stats["drafts"] for stats in answers)
    swarm = swarm_of(first)
    assert swarm["context_length"] >= MIN_CONTEXT
    assert sorted(peer["name"] for peer in swarm["peers"] if peer["layout"]) == ["first", "second"]
    assert not any("on cpu" in peer["layout"] for peer in swarm["peers"])
    assert_all_commands_give_one_context(first)
    assert_an_agent_keeps_its_snapshots(pcs)

    follow_the_advice_for_claude_code(pcs)
    for pc in pcs:
        pc.card.set_time_scale(0)
    assert answer_to(first, words(CLAUDE_CONTEXT - 1000))["usage"]["prompt_tokens"] > CLAUDE_CONTEXT - 1000
    assert second.card.free_bytes > 600 * MIB, "Windows would page"
    assert_screenshot_is_encoded_on_the_gpu(first)

    run_in_another_terminal(first, adding.split())
    wait_until(lambda: any(not other["problem"] for other in swarm_of(second)["also"]), START_SECONDS)
    assert_split_answer(second, model)
    assert not any("Traceback" in up.output for up in (founder, member))
