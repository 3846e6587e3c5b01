"""A second `dsd up` with other settings, against a scripted node."""

import os
from dataclasses import replace

import pytest
from click.testing import CliRunner

from dsd_core.address import Address
from dsd_core.errors import ModelNotFound, ModelUnavailable, ProcessFailed
from dsd_core.local_state.home_files import LauncherState, Setup
from dsd_core.network.joining.join_code import JoinCode
from dsd_launcher import clients, live_settings, preflight, up
from dsd_launcher.__main__ import cli
from dsd_launcher.gateway import HomeControls
from dsd_launcher.home import Home, Wish
from dsd_launcher.ports import Ports
from dsd_launcher.programs import drafter_of, gateway_program, node_program
from dsd_launcher.saved_setup import updated
from dsd_node import control
from dsd_node.directory_lock import DirectoryLock
from dsd_node.switching.requests import allows_auto_switch

SETUP = Setup((JoinCode.generate().encode(),), "smollm2", is_founder=True, options={"context-length": "8192"})


@pytest.fixture
def home(tmp_path, monkeypatch):
    """A machine on which `dsd up` runs."""
    monkeypatch.setattr(up, "LOCK_ATTEMPTS", 1)
    monkeypatch.setattr(up, "LOCK_PAUSE_SECONDS", 0)
    running = Home(tmp_path)
    running.save_setup(SETUP)
    running.publish(LauncherState("serving"))
    with DirectoryLock(tmp_path) as lock:
        lock.take()
        yield running


def dsd_up(home, *options):
    return CliRunner().invoke(cli, ["up", *options, f"--data-dir={home.directory}"])


def script_node(home, monkeypatch, *reports):
    """Answer with the next report whenever the command waits. Return the requests that the node has seen."""
    seen, upcoming = [], iter(reports)

    def answer(_):
        report, request = control.pending(home.node_dir)
        seen.append(request)
        control.write_report(home.node_dir, replace(report, **next(upcoming)))

    monkeypatch.setattr(live_settings.time, "sleep", lambda seconds: seconds == live_settings.POLL_SECONDS and answer(seconds))
    return seen


def test_a_running_node_gets_all_settings_and_they_are_saved(home, monkeypatch):
    seen = script_node(home, monkeypatch, {"step": "loading"}, {"step": "done"})
    assert dsd_up(home, "--memory", "8GB", "--idle-unload", "2").stdout.endswith("applied; serving\n")
    assert seen[0].idle_unload_seconds == 120
    assert (seen[0].memory, seen[0].sizing) == (8 << 30, {"context_length": 8192, "drafter": "auto", "second_model": None})
    assert home.read_setup().options == {"context-length": "8192", "memory": "8", "idle-unload": "2"}


def test_a_limit_in_the_launchers_environment_outlasts_a_change_from_another_shell(home, monkeypatch):
    monkeypatch.setattr(os, "environ", dict(os.environ, DSD_MEMORY="2", DSD_IDLE_UNLOAD="1", DSD_DRAFTER="none"))
    home.publish(LauncherState("serving", environment=live_settings.live_variables()))
    monkeypatch.setattr(os, "environ", {name: value for name, value in os.environ.items() if not name.startswith("DSD_")})
    seen = script_node(home, monkeypatch, {"step": "done"})
    dsd_up(home, "--context-length", "4096")
    assert (seen[0].memory, seen[0].idle_unload_seconds, seen[0].sizing["drafter"]) == (2 << 30, 60, None)


def test_a_limit_that_is_interrupted_before_the_node_has_accepted_it_is_named(home, monkeypatch):
    def interrupt(seconds):
        if seconds == live_settings.POLL_SECONDS:
            raise KeyboardInterrupt

    monkeypatch.setattr(live_settings.time, "sleep", interrupt)
    assert "note: not saved for the next start: --memory" in dsd_up(home, "--memory", "2").stderr


def test_settings_that_fail_to_load_are_not_kept(home, monkeypatch):
    failure = {"step": "failed", "detail": "too large; add a machine, or lower --sessions", "exit_code": 15}
    script_node(home, monkeypatch, {"step": "loading"}, failure)
    error = dsd_up(home, "--context-length", "99999", "--drafter", "none").exception
    assert (error.exit_code, str(error)) == (15, f"the settings stay as they were: {failure['detail']}")
    assert (home.read_setup(), error.__notes__) == (SETUP, ["not saved for the next start: --context-length, --drafter"])


@pytest.mark.parametrize(("phase", "restarts"), [("paused", False), ("waiting", True), ("loading", True)])
def test_a_node_that_does_not_serve_gets_the_settings_at_its_next_start(home, phase, restarts):
    home.publish(LauncherState(phase))
    assert dsd_up(home, "--context-length=").stdout.startswith("saved; ")
    assert (home.read_setup().options, home.has_wish(Wish.RESTART)) == ({}, restarts)


@pytest.mark.parametrize(
    ("options", "message"),
    [(["--port=1", "--memory=2"], "--port cannot change"), (["qwen3-8b"], "`dsd use MODEL`"), (["--new"], "`dsd down`")],
)
def test_other_changes_are_refused_with_what_to_do(home, options, message):
    assert message in str(dsd_up(home, *options).exception)
    assert home.read_setup() == SETUP


@pytest.mark.parametrize(
    ("options", "environment", "reserved", "gateways"),
    [
        ({}, {}, "auto", "fetched:"),
        ({"drafter": "org/small"}, {"DSD_DRAFTER": "none"}, "org/small", "fetched:"),
        ({"drafter": "none"}, {}, None, "none"),
        ({}, {"DSD_DRAFTER": "ngram"}, None, "ngram"),
        ({}, {"DSD_SPECULATION": "off"}, None, "none"),
    ],
)
def test_a_drafter_is_fetched_unless_the_user_chose_otherwise(home, monkeypatch, options, environment, reserved, gateways):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    setup, ports = replace(SETUP, options=options), Ports(Address("127.0.0.1", 1), "2", {})
    flags = dict(word.split("=", 1) for word in node_program(home, setup, ports).arguments if "=" in word)
    assert flags.get("--reserve-for-drafter") == reserved
    assert flags["--prefix-cache-disk"] == "20"
    assert f"--drafter={gateways}" in gateway_program(home, setup, ports).arguments


def test_acceptance_is_saved_and_reaches_the_gateway_and_the_chat(home, monkeypatch):
    def flags(setup):
        return [word for word in gateway_program(home, setup, ports).arguments if word.startswith("--acceptance")]

    ports = Ports(Address("127.0.0.1", 1), "2", {})
    assert "write exact, adaptive, late, " in str(dsd_up(home, "--acceptance=fixed").exception)
    home.save_setup(updated(SETUP, None, (), {"acceptance": "adaptive"}, new=False))
    saved = home.require_setup()
    assert flags(saved) == ["--acceptance=adaptive"]
    assert flags(SETUP) == flags(updated(saved, None, (), {"acceptance": ""}, new=False)) == []
    asked = []
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(clients.client_cli.commands["chat"], "callback", lambda **given: asked.append(given["acceptance"]))
    clients.run_client(home, "chat", [])
    clients.run_client(home, "chat", ["--acceptance=exact"])
    assert asked == ["adaptive", "exact"]


def test_the_default_of_reasoning_reaches_the_running_gateway_without_a_reload(home):
    controls = HomeControls(home)
    for typed, saved in (("Low", "low"), ("2,000", "2000"), ("none", "off"), ("", None)):
        assert dsd_up(home, f"--reasoning={typed}").stdout.startswith("applied; ")
        assert controls.reasoning() == saved
    assert control.read_report(home.node_dir) is None
    home.save_setup(replace(SETUP, options={"reasoning": "an effort of a later release"}))
    assert controls.reasoning() is None


def test_the_default_of_reasoning_reaches_the_chat_unless_its_flag_overrides_it(home, monkeypatch):
    dsd_up(home, "--reasoning=low")
    asked = []
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(clients.client_cli.commands["chat"], "callback", lambda **given: asked.append(given["reasoning"]))
    clients.run_client(home, "chat", [])
    clients.run_client(home, "chat", ["--reasoning=off"])
    assert asked == ["low", "off"]


def test_auto_switch_changes_without_a_reload(home):
    for value, is_on in (("on", True), ("off", False), ("", True)):
        assert dsd_up(home, f"--auto-switch={value}").exit_code == 0
        assert (allows_auto_switch(home.node_dir), home.require_setup().options.get("auto-switch", "")) == (is_on, value)
    assert control.read_report(home.node_dir) is None
    assert "write on or off" in str(dsd_up(home, "--auto-switch=maybe").exception)


def test_a_drafter_that_is_off_is_none_also_if_an_earlier_release_saved_it(home, monkeypatch):
    seen = script_node(home, monkeypatch, {"step": "done"})
    assert dsd_up(home, "--drafter", "off").exit_code == 0
    assert (seen[0].sizing["drafter"], home.read_setup().options["drafter"]) == (None, "none")
    home.save_setup(replace(SETUP, options={"drafter": "off"}))
    assert drafter_of(home.read_setup()) == "none"


@pytest.mark.parametrize("phase", ["serving", "paused", "loading"])
@pytest.mark.parametrize("exit_code", [ModelNotFound.exit_code, ModelUnavailable.exit_code])
def test_a_drafter_that_the_hub_does_not_confirm_changes_nothing(home, monkeypatch, phase, exit_code):
    monkeypatch.setattr(preflight, "_run", lambda *_, seconds: ProcessFailed("the hub has no model", exit_code))
    home.publish(LauncherState(phase))
    done = dsd_up(home, "--drafter", "org/typo", "--auto-switch", "on")
    assert (done.exception.exit_code, done.stdout, home.read_setup()) == (exit_code, "", SETUP)
    assert not any((control.pending(home.node_dir), home.has_wish(Wish.RESTART), allows_auto_switch(home.node_dir)))


@pytest.mark.parametrize("value", ["ngram:3", "none:x", "swarm:desk"])
def test_a_kind_of_drafter_takes_no_argument(home, value):
    assert f"write {value.partition(':')[0]} alone" in str(dsd_up(home, "--drafter", value).exception)
