"""`dsd up --also`: what is saved, the second node's command, and when the supervisor runs it."""

import os
from dataclasses import replace

import pytest
from click.testing import CliRunner

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import LauncherState
from dsd_core.network.access.invitation import Invitation
from dsd_core.network.joining.join_token import JoinToken
from dsd_engine.model.memory_options import MemoryOptions
from dsd_launcher import supervisor
from dsd_launcher.child import Exit
from dsd_launcher.ports import Ports
from dsd_launcher.programs import NODE, node_program, second_program
from dsd_launcher.saved_setup import updated
from dsd_launcher.second_model import SECOND, Reserve
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands import start
from dsd_node.sizing import Sizing
from tests.core.network.trust.test_invitations import FOUNDER, PROOF
from tests.launcher.test_live_settings import SETUP, dsd_up, script_node
from tests.launcher.test_live_settings import home as running
from tests.launcher.test_supervisor import CRASH, children, home, phase, supervised, until

__all__ = ["children", "home", "running"]

RESERVE = {"event": "second_model", "model": "org/small", "layers": 2, "device": "cpu", "memory_bytes": 1 << 30}
PORTS = Ports(Address("127.0.0.1", 41000), "41001", {})


@pytest.mark.parametrize("ending", ["", "off", "none"])
def test_the_option_is_saved_until_it_is_ended(home, ending):
    saved = updated(SETUP, None, (), {"also": "org/small"}, new=False)
    assert updated(saved, None, (), {}, new=False).options["also"] == "org/small"
    assert "--reserve-for-model=org/small" in node_program(home, saved, PORTS).arguments
    assert updated(saved, None, (), {"also": ending}, new=False) == SETUP


def test_a_guest_has_no_node_for_a_second_model():
    guest = JoinToken((), b"s" * 16, None, Invitation.issue(FOUNDER, PROOF, "east", may_serve=False))
    with pytest.raises(UsageError, match="only for using the swarm"):
        updated(None, None, (guest.encode(),), {"also": "org/small"}, new=False)
    assert updated(replace(SETUP, options={"also": "org/small"}), None, (guest.encode(),), {}, new=False).options == {}


def test_a_running_node_is_asked_for_the_memory_and_a_refusal_saves_nothing(running, monkeypatch):
    running.publish(LauncherState("serving", release="1"))
    seen = script_node(running, monkeypatch, {"step": "failed", "detail": "too large", "exit_code": 15}, {"step": "done"})
    assert dsd_up(running, "--also=org/small").exception.exit_code == 15
    assert running.read_setup() == SETUP
    assert dsd_up(running, "--also=org/small").exit_code == 0
    assert (seen[1].sizing["second_model"], running.read_setup().options["also"]) == ("org/small", "org/small")


def test_the_second_node_takes_none_of_the_first_nodes_settings(home, monkeypatch):
    configs = []

    async def serve(config):
        configs.append(config)

    monkeypatch.setattr(start, "serve", serve)
    settings = {"LAYERS": "3:9", "IDLE_UNLOAD": "1", "HOURS": "1-2", "ANNOUNCE": "example.org:1", "METRICS": "127.0.0.1:1"}
    settings |= {"RELAY": "8", "CONTEXT_LENGTH": "99999", "YARN": "4", "DRAFT_HEAD": "a/b", "MEMORY": "64"}
    monkeypatch.setattr(os, "environ", dict(os.environ) | {f"DSD_{name}": value for name, value in settings.items()})
    setup = replace(SETUP, options={"name": "desk", "traffic-limit": "2"})
    program = second_program(home, setup, PORTS, Reserve("org/small", 2, "cpu", 1 << 30))
    assert CliRunner().invoke(node_cli, program.arguments).exit_code == 0
    (config,) = configs
    assert (config.model, config.layers, config.memory, config.name) == ("org/small", "0:2", 1 << 30, "desk")
    assert (config.sizing, config.draft_head, config.listen.port > 41001) == (Sizing(2048, 4, MemoryOptions()), "off", True)
    assert (config.relay.nodes, config.port_mapping, config.lan) == (0, False, False), "only the first relays or maps ports"
    assert config.idle_unload_seconds is config.hours is config.announce is config.metrics is None
    assert config.traffic_limit_bytes == 2 << 30, "it counts its traffic, which the first node adds to its own"


@pytest.fixture
def seconds(children, monkeypatch):
    """The runs of the second node. Each ends as in the list `failures`, or else when it is told to."""
    runs = type("Runs", (), {"count": 0, "failures": []})

    async def run_child(program, stop, on_event, on_log):
        if program.name != SECOND:
            return await children(program, stop, on_event, on_log)
        runs.count += 1
        if runs.failures:
            return runs.failures.pop(0)
        children.running.add(SECOND)
        on_event({"event": "ready", "context_tokens": 8192})
        await stop.wait()
        children.running.discard(SECOND)
        return Exit(0, "")

    monkeypatch.setattr(supervisor, "run_child", run_child)
    return runs


async def test_the_second_node_runs_only_while_the_first_has_left_memory_for_it(home, children, seconds):
    async with supervised(home):
        await phase(home, "serving")
        assert SECOND not in children.running
        children.emit(RESERVE)
        await until(lambda: home.read_state().second_phase == "serving")
        children.emit(RESERVE)  # as after a switch or a move
        children.emit({"event": "paused", "message": "its memory is free"})
        await phase(home, "paused")
        assert (seconds.count, home.read_state().second_phase) == (1, "serving")
        for end in (lambda: children.emit({"event": "second_model"}), lambda: children.crash.put_nowait(CRASH)):
            end()
            await until(lambda: SECOND not in children.running and NODE in children.running)
            children.emit(RESERVE)
            await until(lambda: SECOND in children.running)
    assert (seconds.count, children.running) == (3, set())


async def test_no_failure_of_the_second_node_ends_the_launcher(home, children, seconds, capsys):
    seconds.failures += [Exit(5, "no such model")] * (supervisor.MAX_FAILED_STARTS + 1)
    async with supervised(home):
        await phase(home, "serving")
        children.emit(RESERVE)
        await until(lambda: SECOND in children.running)
    assert "second model: the second node stopped, and starts again in 0 s: no such model" in capsys.readouterr().out
    assert children.node_runs == 1


async def test_the_price_is_said_once_and_published_for_the_other_terminal(home, children, seconds, capsys):
    async with supervised(home):
        await phase(home, "serving")
        for _ in range(2):
            children.emit(RESERVE | {"price": "the draft model is dropped"})
        await until(lambda: home.read_state().second_price == "the draft model is dropped")
        children.emit({"event": "second_model"})
        await until(lambda: not home.read_state().second_price)
    assert capsys.readouterr().out.count("price of --also: the draft model is dropped\n") == 1


def test_the_terminal_that_adds_a_second_model_is_told_its_price(running, monkeypatch):
    running.publish(
        LauncherState("serving", release="1", second_phase="serving", second_detail="small", second_price="3 layers")
    )
    script_node(running, monkeypatch, {"step": "done"})
    assert dsd_up(running, "--also=org/small").stdout.endswith("price of --also: 3 layers\nsecond model: small\n")
