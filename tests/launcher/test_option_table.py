"""`dsd up` and `dsd-node start` are both held to the table of options."""

import json
import os
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from dsd_client.__main__ import cli as client_cli
from dsd_core.address import Address
from dsd_core.cli.settings import key_of
from dsd_core.local_state.home_files import Setup
from dsd_core.network import private_file
from dsd_core.network.joining.join_code import JoinCode
from dsd_launcher.__main__ import cli
from dsd_launcher.home import Home
from dsd_launcher.ports import Ports
from dsd_launcher.programs import gateway_program, node_program, second_program
from dsd_launcher.saved_setup import checked_options
from dsd_launcher.second_model import Reserve
from dsd_launcher.up import _new_options
from dsd_launcher.up_options import FOR_NODE, LIMIT_FLAGS, LIVE_FLAGS, SAVED_OPTIONS, as_arguments
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands.node_options import node_config
from dsd_node.commands.option_table import NODE_OPTIONS
from dsd_node.commands.saved_options import FILE, read_options
from testbed.machines.homes import printed, up

CODE = JoinCode.generate().encode()
SETUP = Setup((CODE,), "smollm2", is_founder=True)
PORTS = Ports(Address("127.0.0.1", 4100), "4180", {})
STORED = Path(__file__).parents[1] / "stored_formats"
VALUES = {
    "memory": "2", "device": "cpu", "context-length": "512", "drafter": "none", "acceptance": "exact", "idle-unload": "10",
    "auto-switch": "off", "hours": "22-7", "prefix-cache-disk": "0", "name": "attic", "upload-limit": "5",
    "listen": "127.0.0.1:4100", "announce": "home.example.org:4100", "trust": "west", "host": "localhost", "port": "4180",
    "api-key": "a-key-of-mine", "deterministic": "on", "also": "org/small", "expert-cache": "4",
    "expert-cache-cpu-share": "0.95", "reasoning": "low", "layers": "0:3", "draft-head": "off", "kv-cache-type": "q8_0",
    "recommend-drafter": "org/small", "sessions": "2", "swa-full": "on", "cpu-moe": "on", "dtype": "fp32", "keep": "0",
    "peer-share": "0.1", "share-weights": "off", "no-port-mapping": "on", "no-lan": "on", "activations": "fp32",
    "relay": "off", "relay-bandwidth": "5", "relay-port": "5200", "metrics": "127.0.0.1:9100", "follow": "off",
    "serve-on-battery": "on", "traffic-limit": "50",
}  # fmt: skip
"""A value for each option of `dsd up`, as it is saved."""


def config_of(arguments):
    """Return the settings of a node with these arguments, without those that only tell how it was started."""
    with node_cli.commands["start"].make_context("start", list(arguments)) as context:
        of_the_call = {"verbose", "quiet", "log_format", "wait", "json", "pause_dir", "data_dir", "reserve_for_model"}
        return node_config({name: value for name, value in context.params.items() if name not in of_the_call})


def test_both_commands_take_the_table_and_beside_it_only_what_concerns_one_call():
    start, dsd_up = ({key_of(each) for each in command.params if each.param_type_name == "option"} for command in (
        node_cli.commands["start"], cli.commands["up"],
    ))  # fmt: skip
    of_both = {"join", "chat-template", "yarn", "data-dir", "verbose"}
    of_start = {"private", "fresh", "wait", "json", "quiet", "log-format", "insecure-loopback"}
    for_the_launcher = {"reserve-for-drafter", "reserve-for-model", "pause-dir", "beside", "new-option"}
    assert start == NODE_OPTIONS.keys() | of_both | of_start | for_the_launcher
    assert dsd_up == SAVED_OPTIONS.keys() | of_both | {"model", "new", "no-browser", "service"}
    assert (NODE_OPTIONS.keys() - dsd_up, SAVED_OPTIONS.keys()) == ({"role"}, VALUES.keys())


def test_only_options_that_restrict_nothing_are_no_limits():
    of_model = {"layers", "draft-head", "context-length", "sessions", "kv-cache-type", "swa-full", "cpu-moe", "dtype", "also"}
    of_model |= {"expert-cache", "expert-cache-cpu-share", "deterministic", "reasoning", "recommend-drafter"}
    assert SAVED_OPTIONS.keys() - LIMIT_FLAGS == of_model | {"announce", "port", "relay-port", "metrics"}


def test_the_help_of_dsd_up_names_the_options_that_change_while_it_runs():
    sentence = " ".join(cli.commands["up"].help.split()).partition("While it runs")[2].partition(". ")[0]
    assert {word.strip(",")[2:] for word in sentence.split() if word.startswith("--")} == LIVE_FLAGS


@pytest.mark.parametrize("flag", FOR_NODE)
def test_an_option_gives_the_same_node_under_both_commands(flag, tmp_path, monkeypatch):
    monkeypatch.delenv("DSD_NO_PORT_MAPPING", raising=False)  # No node runs here.
    monkeypatch.setattr("dsd_launcher.up.up", lambda home, update, _: home.save_setup(update(home.read_setup())))
    (home := Home(tmp_path)).save_setup(replace(SETUP, options={"drafter": "none"}))
    typed = as_arguments([FOR_NODE[flag]], VALUES)
    CliRunner().invoke(cli, ["up", *typed, f"--data-dir={tmp_path}"], catch_exceptions=False)
    assert home.read_setup().options[flag] == VALUES[flag]

    defaults_of_up = ["--model=smollm2", "--listen=127.0.0.1:4101", "--prefix-cache-disk=20"]
    ports = PORTS if flag == "listen" else replace(PORTS, node=Address("127.0.0.1", 4101))
    under_up = config_of(node_program(home, home.read_setup(), ports).arguments[1:])
    assert under_up == config_of([*defaults_of_up, *typed]) != config_of(defaults_of_up)


@pytest.mark.faults("commands")
async def test_dsd_up_serves_the_named_layers_also_after_a_restart(tmp_path):
    options = "dsd-embedded:F16", "--layers=0:3", "--kv-cache-type=q8_0", "--draft-head=off", "--drafter=none", "--no-lan"
    for arguments in (options, ()):
        async with up(tmp_path / "home", *arguments) as output:
            assert await printed(output, r"serving: layers (\d+:\d+).*") == "0:3"


def test_the_second_node_keeps_to_the_machines_limits(tmp_path):
    program = second_program(Home(tmp_path), replace(SETUP, options=VALUES), PORTS, Reserve("org/small", 2, "cpu", 1 << 30))
    config = config_of(program.arguments[1:])
    assert (config.keep_seconds, config.share_weights, config.peer_share, config.activations) == (0, False, 0.1, "fp32")
    assert (config.layers, config.memory) == ("0:2", 1 << 30)


def test_no_secret_is_on_a_childs_command_line_and_the_gateway_gets_its_own(tmp_path, monkeypatch):
    home, setup = Home(tmp_path), replace(SETUP, options=VALUES)
    gateway = gateway_program(home, setup, PORTS)
    second = second_program(home, setup, PORTS, Reserve("org/small", 2, "cpu", 1 << 30))
    shown = " ".join([*node_program(home, setup, PORTS).arguments, *gateway.arguments, *second.arguments])
    assert [secret for secret in (CODE, VALUES["api-key"], VALUES["trust"]) if secret in shown] == []
    monkeypatch.setattr(os, "environ", {**os.environ, **gateway.environment})
    given = client_cli.commands["serve"].make_context("serve", list(gateway.arguments[2:])).params
    assert (given["api_key"], given["trust"], given["host"]) == (VALUES["api-key"], ("west",), "localhost")


def test_a_switch_that_is_turned_off_overrides_the_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("DSD_NO_LAN", "1")
    program = node_program(Home(tmp_path), replace(SETUP, options={"no-lan": "off"}), PORTS)
    assert (config_of([]).lan, config_of(program.arguments[1:]).lan) == (False, True)


@pytest.mark.parametrize("path", sorted(STORED.rglob("setup.json")), ids=lambda path: path.relative_to(STORED).parts[0])
def test_every_option_in_a_releases_setup_is_known_and_unchanged(path):
    options = json.loads(path.read_bytes())["options"]
    assert checked_options(options) == options


@pytest.mark.parametrize("path", sorted(STORED.rglob(FILE)), ids=lambda path: path.relative_to(STORED).parts[0])
def test_every_option_that_a_releases_node_saved_is_known_and_unchanged(path, tmp_path):
    private_file.replace(tmp_path / FILE, path.read_bytes())
    saved = json.loads(path.read_bytes())["options"]
    assert read_options(tmp_path) == saved
    assert {flag: NODE_OPTIONS[flag].as_saved(NODE_OPTIONS[flag].read(value)) for flag, value in saved.items()} == saved


def test_the_node_is_told_of_the_layers_that_were_just_typed(tmp_path):
    saved = replace(SETUP, options={"layers": "0:3", "draft-head": "off"})
    typed = replace(SETUP, options={"layers": "0:4", "draft-head": "off", "memory": "2"})
    for setup, expected in ((saved, ()), (typed, ("layers",))):
        program = node_program(Home(tmp_path), setup, PORTS, _new_options(setup, saved))
        assert config_of(program.arguments[1:]).new_options == expected
