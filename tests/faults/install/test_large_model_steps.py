"""The README's commands up to its large model: installed programs, two network namespaces, and two virtual GPUs of 12 GB.

The hub and the weights are stand-ins. test_first_steps.py takes the first steps with real weights.
"""

import json
import re
import subprocess
from pathlib import Path

import pytest

from testbed.emulation.virtual_gpu.hollow_catalogue import SMALL_REPOSITORY
from testbed.emulation.virtual_gpu.hollow_hub import hollow_hub
from testbed.emulation.virtual_gpu.machine import gaming_pc
from testbed.emulation.virtual_gpu.rig import hollow_directory, open_rig
from testbed.emulation.virtual_gpu.swarm import START_SECONDS, connect_to_hub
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
MIN_CONTEXT = 32_768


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
    with hollow_hub(listener=listener) as hub, hollow_directory() as caches:
        created = [new_pc(lan, name, installed) for name in ("first", "second")]
        for pc in created:
            machine = rig.machine(gaming_pc(12))
            connect_to_hub(machine, hub, Path(caches, pc.directory.name))
            site = machine.folder / "site"
            (site / "testbed").symlink_to(ROOT / "testbed")  # With the checkout on Python's path, it would hide the install.
            pc.environment |= machine.environment | {"PYTHONPATH": str(site), "DSD_MAX_NEW_TOKENS": str(ANSWER_TOKENS)}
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
    message = response["choices"][0]["message"]
    assert "content" in message
    assert message["reasoning_content"], "a hollow model never ends its reasoning"
    assert len(response["dsd"]["route"]) == 2
    return response["dsd"]


def test_two_cards_of_12_gb_serve_the_readmes_model_with_its_head_and_a_second_model(pcs):
    first, second = pcs
    founding, joining, switching = commands_in("".join(blocks("README.md", "console")[:2]))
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

    run_in_another_terminal(first, adding.split())
    wait_until(lambda: any(not other["problem"] for other in swarm_of(second)["also"]), START_SECONDS)
    assert_split_answer(second, model)
    assert not any("Traceback" in up.output for up in (founder, member))
