"""`dsd up --join HOST` joins a public swarm, says its terms first, and exposes no more than they say."""

from dataclasses import replace

import pytest
from click.testing import CliRunner

from dsd_client.__main__ import cli as client_cli
from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import Setup
from dsd_core.network.joining.join_code import JoinCode
from dsd_launcher import up
from dsd_launcher.__main__ import cli
from dsd_launcher.home import Home
from dsd_launcher.ports import choose_ports
from dsd_launcher.programs import gateway_program, node_program
from dsd_launcher.saved_setup import updated
from dsd_launcher.switching import why_no_switch
from dsd_launcher.volunteering import describe_terms
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands import start
from dsd_node.membership.machine_report import published_name

HOST, CODE = "server.example.org", JoinCode.generate().encode()
PUBLIC, PRIVATE = Setup((HOST,)), Setup((CODE,), "smollm2", is_founder=True)


@pytest.fixture
def home(tmp_path):
    return Home(tmp_path / "home")


@pytest.fixture
def dsd_up(home, monkeypatch):
    """Runs `dsd up` until it would start its children."""

    def start_nothing(supervising):
        supervising.close()
        print("children start")

    monkeypatch.setattr(up.command, "run", start_nothing)
    return lambda *words: CliRunner().invoke(cli, ["up", *words, f"--data-dir={home.directory}"], catch_exceptions=False).output


def test_the_terms_come_before_anything_starts_and_a_restart_needs_no_flags(home, dsd_up):
    printed = dsd_up("--join", HOST, "--memory", "8")
    assert printed.startswith("This is a public swarm")
    assert printed.index("8 GiB of memory") < printed.index("Send nothing private") < printed.index("children start")
    assert f"dsd up --join {HOST}\n" in printed
    assert dsd_up() == printed
    assert home.read_setup() == replace(PUBLIC, options={"memory": "8"})


@pytest.mark.parametrize(("setup", "opens_browser"), [(PUBLIC, False), (PRIVATE, True)])
def test_no_browser_covers_the_terms(home, dsd_up, monkeypatch, setup, opens_browser):
    opened = []
    monkeypatch.setattr(up, "open_page", lambda *arguments: opened.append(arguments))
    monkeypatch.setattr(up.Progress, "__init__", lambda self, state, output, on_page: on_page("http://127.0.0.1:4180"))
    monkeypatch.setattr(up.Progress, "second", None, raising=False)
    home.save_setup(setup)
    dsd_up()
    assert bool(opened) == opens_browser


def test_a_host_never_takes_a_machine_out_of_its_private_swarm_without_new(home, dsd_up):
    home.save_setup(PRIVATE)
    assert "stays in its private swarm; `dsd up --new --join HOST`" in dsd_up("--join", HOST)
    assert home.read_setup().seeds.secret == PRIVATE.seeds.secret
    assert dsd_up("--new", "--join", HOST).startswith("This is a public swarm")
    assert home.read_setup() == PUBLIC
    assert CODE in home.swarm_file(PRIVATE).read_text()


def test_another_host_replaces_that_of_a_public_swarm_which_has_no_id():
    assert updated(PUBLIC, None, ["other.example.org"], {}, new=False).join == ("other.example.org",)


@pytest.mark.parametrize("word", ["attic", "7K2M9"], ids=["a name", "part of a code"])
def test_a_single_word_is_not_taken_for_a_public_swarm_or_quoted(word):
    with pytest.raises(UsageError, match="CODE@HOST") as raised:
        updated(None, None, [word], {}, new=False)
    assert word not in str(raised.value)


def config_of(arguments, monkeypatch, **environment):
    configs = []

    async def serve(config, *_):
        configs.append(config)

    monkeypatch.setattr(start, "serve", serve)
    monkeypatch.setattr(start, "serve_for_volunteer", serve)
    CliRunner().invoke(node_cli, arguments, env=environment, catch_exceptions=False)
    return configs[0].for_swarm(is_private=False)


@pytest.mark.parametrize("host", [HOST, "127.0.0.1:4200"])
def test_its_node_exposes_no_more_than_one_that_is_started_by_hand(home, host, monkeypatch, tmp_path):
    program = node_program(home, setup := Setup((host,)), choose_ports(setup))
    own = config_of(program.arguments, monkeypatch, **program.environment)
    plain = config_of(["start", "--join", host, f"--data-dir={tmp_path / 'plain'}"], monkeypatch)
    of_launcher = {name: getattr(own, name) for name in ("data_dir", "pause_dir", "json", "wait", "sizing", "listen")}
    assert (own, own.listen.host) == (replace(plain, **of_launcher), plain.listen.host)
    assert (own.lan, own.prefix_cache_disk_bytes, published_name(own.name, is_private=False)) == (False, 0, "")


def test_its_gateway_stays_on_this_machine_and_switches_no_model(home):
    home.save_setup(PUBLIC)
    arguments = gateway_program(home, PUBLIC, choose_ports(PUBLIC)).arguments[2:]
    options = client_cli.commands["serve"].make_context("serve", list(arguments)).params
    assert (options["host"] in ("localhost", "127.0.0.1"), options["status_page"]) == (True, None)
    assert why_no_switch(home)


@pytest.mark.parametrize(
    ("options", "said", "is_said_by_default"),
    [
        ({"no-port-mapping": "on"}, "UPnP", True),
        ({"relay": "off"}, "20 Mbit/s as a relay", True),
        ({"follow": "off"}, "the swarm's host chooses", True),
        ({"drafter": "none"}, "draft model", True),
        ({"hours": "22-7"}, "at any time", True),
        ({"traffic-limit": "50GB"}, "up to 50 GiB a month", False),
        ({"serve-on-battery": "on"}, "a laptop's battery", False),
        ({"listen": "127.0.0.1:4100"}, "TCP port", True),
        ({"prefix-cache-disk": "5"}, "5 GiB of disk", False),
        ({"share-weights": "on"}, "weights", False),
        ({"name": "attic"}, "the name attic", False),
        ({"host": "0.0.0.0", "api-key": "key"}, "the page and the API, on 0.0.0.0", False),
    ],
)
def test_the_terms_follow_the_options_in_force(home, options, said, is_said_by_default, monkeypatch):
    monkeypatch.delenv("DSD_NO_PORT_MAPPING", raising=False)
    usual, changed = (describe_terms(home, each, choose_ports(each)) for each in (PUBLIC, replace(PUBLIC, options=options)))
    assert (said in usual, said in changed) == (is_said_by_default, not is_said_by_default)


def test_the_terms_name_devices_that_were_paired_in_another_swarm(home):
    home.save_setup(PUBLIC)
    home.pairing_file.touch()
    assert "paired devices" in describe_terms(home, PUBLIC, choose_ports(PUBLIC))
