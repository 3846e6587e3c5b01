"""How the arguments of `dsd up` change the saved setup."""

import json
import random

import pytest
from click.testing import CliRunner

from dsd_client.__main__ import cli as client_cli
from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import Setup
from dsd_core.membership.ids import peer_id_of
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_launcher.__main__ import cli
from dsd_launcher.home import Home
from dsd_launcher.invitation import invitation
from dsd_launcher.ports import Ports, choose_ports
from dsd_launcher.programs import node_program
from dsd_launcher.saved_setup import rolled_back, updated
from dsd_launcher.up_options import SAVED_OPTIONS
from dsd_node.__main__ import cli as node_cli

CODE, OTHER_CODE = JoinCode.generate().encode(), JoinCode.generate().encode()
MISTYPED = CODE[:-1] + ("0" if CODE[-1] != "0" else "1")
PEERS = ((Address("192.0.2.1", 4100), peer_id_of(bytes(range(32)))),)
TOKEN = JoinToken(PEERS, b"swarm", bytes(32)).encode()
FOUNDER = Setup((CODE,), "smollm2", is_founder=True, options={"memory": "8"})


def after(saved, argument=None, *join, new=False, **options):
    return updated(saved, argument, join, options, new=new)


def test_the_first_run_creates_a_private_swarm_and_later_runs_keep_it():
    first = after(None, "Qwen/Qwen3-8B", memory="8")
    assert first.seeds.code is not None
    assert first.seeds.secret != after(None, "Qwen/Qwen3-8B").seeds.secret
    assert after(first) == after(first, "Qwen/Qwen3-8B") == first
    assert after(first, "smollm2").join == first.join


def test_an_empty_model_makes_a_machine_follow_its_swarm_again():
    assert after(Setup((CODE,), "smollm2"), "") == Setup((CODE,))
    with pytest.raises(UsageError, match="no model is chosen"):
        after(FOUNDER, "")


def test_the_new_option_changes_only_the_join_code():
    renewed = after(FOUNDER, new=True)
    assert (renewed.is_same_swarm(FOUNDER), renewed.model, renewed.options) == (False, "smollm2", {"memory": "8"})


def test_options_are_merged_and_an_empty_one_is_forgotten():
    assert after(FOUNDER, name="attic").options == {"memory": "8", "name": "attic"}
    assert after(FOUNDER, memory="").options == {}
    assert after(FOUNDER, memory="8GB") == FOUNDER


@pytest.mark.parametrize(
    ("saved", "argument", "join"),
    [
        (None, None, [f"{CODE.lower()}@attic"]),
        (None, None, [CODE, "attic"]),
        (None, "attic", [CODE.replace("-", " ")]),
        (Setup((CODE, "old:4100")), None, ["attic:4100"]),
    ],
    ids=["CODE@HOST", "two options", "CODE HOST", "a new host for the saved code"],
)
def test_a_host_can_be_added_in_any_form(saved, argument, join):
    assert after(saved, argument, *join) == Setup((CODE, "attic:4100"))


@pytest.mark.parametrize("model", ["smollm2", "dsd-embedded:F16", "Qwen/Qwen3-8B-GGUF:Q4_K_M", "missing.gguf"])
def test_a_model_after_a_code_is_not_taken_for_a_host(model):
    assert after(None, model, CODE) == Setup((CODE,), model)


def test_another_swarm_does_not_inherit_the_model():
    assert after(FOUNDER, None, OTHER_CODE).model is None
    assert after(FOUNDER, None, CODE).model == "smollm2"


def test_a_wrapped_token_is_saved_in_one_piece():
    assert after(None, None, f"{TOKEN[:30]}\n {TOKEN[30:]}").join == (TOKEN,)
    token = JoinToken(JoinToken.decode(TOKEN).seeds, b"..\xfb\xef\xbe" * 12, bytes(32)).encode()
    assert after(None, None, token[: token.index("-")], token[token.index("-") :]).join == (token,)


@pytest.mark.parametrize("suffix", ["", ":Q8_0"])
def test_a_local_model_is_found_from_any_directory(tmp_path, monkeypatch, suffix):
    (tmp_path / "weights").mkdir()
    monkeypatch.chdir(tmp_path)
    assert after(None, f"weights{suffix}").model == f"{tmp_path / 'weights'}{suffix}"


def test_a_refused_model_is_rolled_back_but_the_code_and_the_limits_stay():
    assert rolled_back(after(FOUNDER, "smolm2", device="cpu", port="80"), FOUNDER) == after(FOUNDER, device="cpu")
    first = after(None, "smolm2")
    assert after(rolled_back(first, None), "smollm2").join == first.join
    with pytest.raises(UsageError, match="no model is chosen"):
        after(rolled_back(first, None))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["up"], "no model is chosen"),
        (["up", "--join", MISTYPED], "mistyped"),
        (["up", "--join", CODE[:-2]], "21 letters and digits"),
        (["up", CODE], "looks like a join code"),
        (["up", TOKEN], "looks like a join code"),
        (["up", "--join", "attic"], "CODE@HOST"),
        (["up", "--new", "--join", CODE], "leave out one"),
        (["up", "smollm2", "--memory", "lots"], "like 8, 8GB"),
        (["up", "smollm2", "--context-length", "32kB"], "such as 32768"),
        (["logs"], "no log yet"),
        (["ps"], "`dsd status` shows"),
        (["chat"], "in no swarm yet"),
        (["status"], "in no swarm yet"),
        (["service", "install"], "in no swarm yet"),
        (["pause"], "start it with `dsd up`"),
        (["resume"], "start it with `dsd up`"),
    ],
    ids=range(16),
)
def test_invalid_arguments_are_explained_and_write_nothing(tmp_path, arguments, message):
    error = CliRunner().invoke(cli, [*arguments, "--data-dir", str(tmp_path / "home")]).exception
    assert isinstance(error, UsageError)
    assert message in str(error)
    assert CODE[:11] not in str(error)
    assert not (tmp_path / "home").exists()


INVALID_VALUES = {
    "memory": ["lots"],
    "device": ["cpu,"],
    "context-length": ["0"],
    "drafter": ["recall:missing.bin", "recall:~nobody-has-this-name/cache"],
    "also": ["smollm2,qwen3-8b"],
    "acceptance": ["fixed"],
    "idle-unload": ["nan"],
    "auto-switch": ["yes"],
    "hours": ["22,"],
    "traffic-limit": ["lots", "-1"],
    "prefix-cache-disk": ["-1", "1e9"],
    "upload-limit": ["fast", "0"],
    "listen": ["4100", "0.0.0.0:0"],
    "announce": ["home.example.org", "0.0.0.0:4100", "home.example.org:0"],
    "trust": ["east,"],
    "host": ["localhost:4180", "http://localhost", "0.0.0.0"],
    "port": ["http", "65536"],
    "api-key": ["cl\u00e9"],
    "reasoning": ["lots", "-1", "1.5"],
    "expert-cache": ["auto", "-1", "nan"],
    "expert-cache-cpu-share": ["95%", "1.5", "nan"],
    "layers": ["3", "a:b"],
    "draft-head": [CODE],
    "recommend-drafter": ["small.gguf", CODE],
    "sessions": ["0"],
    "kv-cache-type": ["q3"],
    "dtype": ["int4"],
    "keep": ["31", "nan"],
    "peer-share": ["0", "1.5"],
    "activations": ["rot1"],
    "relay": ["many"],
    "relay-bandwidth": ["0"],
    "relay-port": ["65536"],
    "metrics": ["9100"],
    **{flag: ["maybe"] for flag, option in SAVED_OPTIONS.items() if option.is_switch},
}
"""Any text is a name."""


@pytest.mark.parametrize("flag", [flag for flag in SAVED_OPTIONS if flag != "name"])
def test_an_invalid_value_of_any_saved_option_is_named_and_not_saved(flag, monkeypatch):
    monkeypatch.delenv("DSD_API_KEY", raising=False)
    for value in INVALID_VALUES[flag]:
        with pytest.raises(UsageError, match=f"^--{flag} "):
            after(FOUNDER, **{flag: value})


@pytest.mark.parametrize("host", ["localhost", "0.0.0.0", "::", "[::1]", "fe80::1%eth0", "pc.lan"])
def test_a_host_of_any_form_is_saved_with_a_key(host):
    assert after(FOUNDER, **{"host": host, "api-key": "key"}).options["host"] == host


@pytest.mark.parametrize("command", ["up", "doctor"])
def test_an_invalid_value_that_an_earlier_release_saved_is_named_and_can_be_forgotten(tmp_path, command):
    Home(tmp_path).save_setup(saved := Setup((CODE,), "smollm2", True, {"announce": "home.example.org"}))
    error = CliRunner().invoke(cli, [command, "--data-dir", str(tmp_path)]).exception
    assert "--announce is invalid: 'home.example.org'" in str(error)
    assert "forget it with `dsd up --announce=`" in str(error)
    assert after(saved, announce="").options == {}


@pytest.mark.faults("commands")
def test_a_device_that_this_machine_lacks_is_not_saved(tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_launcher.up.Supervisor", None)
    (home := Home(tmp_path)).save_setup(FOUNDER)
    error = CliRunner().invoke(cli, ["up", "--device=gpu9", "--data-dir", str(tmp_path)]).exception
    assert ("no device 'gpu9'" in str(error), home.read_setup()) == (True, FOUNDER)


def test_deterministic_reaches_the_node_in_every_run_until_it_is_turned_off(tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_launcher.up.up", lambda home, update, _: home.save_setup(update(home.read_setup())))
    (home := Home(tmp_path)).save_setup(FOUNDER)
    for flags, is_on in [([], False), (["--deterministic"], True), ([], True), (["--no-deterministic"], False)]:
        CliRunner().invoke(cli, ["up", *flags, "--data-dir", str(tmp_path)], catch_exceptions=False)
        arguments = node_program(home, home.read_setup(), Ports(Address("127.0.0.1", 4100), "4180", {})).arguments
        assert node_cli.commands["start"].make_context("start", list(arguments[1:])).params["deterministic"] is is_on


def test_the_help_lists_only_options_as_common_and_a_switch_beside_its_opposite():
    common, _, others = CliRunner().invoke(cli, ["up", "--help"]).output.partition("Common options:")[2].partition("\n\n")
    assert ("[MODEL]" in common, "deterministic" in common, "--no-deterministic" in others) == (False, False, True)


def test_layers_and_a_draft_head_end_with_their_model():
    fixed = {"layers": "0:4", "draft-head": "org/head"}
    founder, member = after(FOUNDER, **fixed), after(Setup((CODE,)), **fixed)
    assert after(founder, "smollm2") == after(founder, None, CODE) == founder
    assert after(founder, new=True).options == founder.options
    assert after(member, None, "attic").options == fixed
    assert after(founder, "qwen3-8b").options == FOUNDER.options
    assert after(founder, "qwen3-8b", layers="0:9").options == {"memory": "8", "layers": "0:9"}
    assert after(member, None, OTHER_CODE).options == {}
    assert rolled_back(after(member, None, OTHER_CODE), member).options == {}
    assert rolled_back(after(founder, "qwen3-8b"), founder) == founder


def test_the_documented_file_opens_and_unknown_keys_are_ignored(tmp_path):
    home = Home(tmp_path / "home")
    home.save_setup(FOUNDER)
    content = {"join": [CODE], "model": "smollm2", "is_founder": True, "options": {"memory": "8"}}
    assert json.loads(home.setup_file.read_text()) == {"version": 1} | content
    home.setup_file.write_text(json.dumps(content | {"later": 1}))
    assert home.read_setup() == FOUNDER
    assert CODE not in repr(FOUNDER)


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        ({"options": {"port": 4181}}, "'options.port' must be a string"),
        ({"options": {"api-key": ["hunter2"]}}, "'options.api-key' must be a string"),
        ({"is_founder": "yes"}, "'is_founder' must be true or false"),
        ({"join": CODE}, "'join' must be a list"),
        ({"join": [MISTYPED]}, "in 'join', .*mistyped"),
        ({"version": 2}, "format 2, from a later release"),
    ],
    ids=range(6),
)
def test_a_damaged_file_names_the_key_and_the_reason_but_no_secret(tmp_path, damage, reason):
    home = Home(tmp_path)
    home.save_setup(FOUNDER)
    home.setup_file.write_text(json.dumps(json.loads(home.setup_file.read_text()) | damage))
    with pytest.raises(UsageError, match=reason) as raised:
        home.read_setup()
    assert ("hunter2" in str(raised.value), CODE[:11] in str(raised.value)) == (False, False)


def test_renaming_the_previous_setup_returns_to_its_swarm(tmp_path):
    home = Home(tmp_path)
    home.save_setup(FOUNDER, home.previous_setup_file)
    home.save_setup(Setup((OTHER_CODE,)))
    (tmp_path / "previous-setup.json").replace(home.setup_file)
    assert home.read_setup() == FOUNDER


def kept_codes(home):
    return sorted(json.loads(path.read_text())["join"][0] for path in (home.directory / "swarms").iterdir())


def test_leaving_swarms_again_and_again_keeps_every_code(tmp_path):
    home, codes = Home(tmp_path), [JoinCode.generate().encode() for _ in range(5)]
    home.save_setup(Setup((codes[0],)), home.previous_setup_file)  # as 0.12.0 has left them
    home.save_setup(Setup((codes[1],)))
    for code in codes[2:]:
        home.replace_setup(Setup((code,)), home.read_setup())
    home.previous_setup_file.replace(home.setup_file)
    assert (home.read_setup().join, kept_codes(home)) == ((codes[3],), sorted(codes))


def test_neither_a_token_of_the_same_swarm_nor_a_damaged_previous_setup_costs_a_code(tmp_path):
    home, seeds = Home(tmp_path), FOUNDER.seeds
    home.save_setup(FOUNDER)
    home.previous_setup_file.write_text(json.dumps({"join": ["damaged"]}))
    for join in (token := JoinToken(PEERS, seeds.swarm, seeds.secret).encode()), OTHER_CODE:
        home.replace_setup(Setup((join,)), home.read_setup())
    assert kept_codes(home) == sorted([CODE, token, OTHER_CODE, "damaged"])


def test_a_node_or_client_keeps_the_token_of_each_private_swarm_that_it_leaves(tmp_path):
    swarms = [Setup((code,)).seeds for code in (CODE, OTHER_CODE)]
    tokens = [JoinToken(PEERS, seeds.swarm, seeds.secret) for seeds in swarms]
    for token in (tokens[0], *tokens, JoinToken(PEERS)):
        LastSwarm(tmp_path).keep(token)
    assert sorted(path.read_text().strip() for path in (tmp_path / "swarms").iterdir()) == sorted(
        each.encode() for each in tokens
    )


def test_a_damaged_file_is_reported_or_still_names_the_same_swarm(tmp_path):
    home, seeded, refused = Home(tmp_path / "home"), random.Random(0), 0
    home.save_setup(FOUNDER)
    whole = home.setup_file.read_bytes()
    for _ in range(200):
        position = seeded.randrange(len(whole))
        home.setup_file.write_bytes(whole[:position] + seeded.randbytes(1) + whole[position + 1 :])
        try:
            assert home.read_setup().is_same_swarm(FOUNDER)
        except UsageError as error:
            refused += "is damaged" in str(error) or "cannot be read" in str(error)
    assert refused > 100


@pytest.mark.parametrize(
    ("listen", "join"),
    [("192.0.2.5:4100", f"{CODE}@192.0.2.5"), ("[2001:db8::5]:4101", f'"{CODE}@[2001:db8::5]:4101"')],
    ids=["the usual port", "IPv6 with a port"],
)
def test_the_invitation_names_the_port_only_if_it_is_unusual(tmp_path, listen, join):
    commands = invitation(Home(tmp_path), FOUNDER, listen)
    assert commands == {"command": f"dsd up --join {CODE}", "command_with_host": f"dsd up --join {join}"}


def test_the_invitation_names_the_announced_address_before_the_local_one(tmp_path):
    setup = after(FOUNDER, announce="home.example.org:4100")
    command = invitation(Home(tmp_path), setup, "192.168.1.2:4100")["command_with_host"]
    assert command == f"dsd up --join {CODE}@home.example.org --join {CODE}@192.168.1.2"
    joined = after(None, None, *command.split()[3::2])
    assert joined.is_same_swarm(FOUNDER)
    assert [str(address) for address, _ in joined.seeds.peers] == ["home.example.org:4100", "192.168.1.2:4100"]


@pytest.mark.parametrize("value", ["192.0.2.5:4200", " 192.0.2.5:4200\r"])
def test_the_invitation_names_an_address_that_the_environment_announces(tmp_path, monkeypatch, value):
    monkeypatch.setenv("DSD_ANNOUNCE", value)
    assert invitation(Home(tmp_path), FOUNDER, None)["command_with_host"] == f"dsd up --join {CODE}@192.0.2.5:4200"


@pytest.mark.parametrize(
    ("table", "key"), [("client", "port"), ("node", "listen"), ("node", "prefix-cache-disk"), ("node", "announce")]
)
def test_an_invalid_setting_is_blamed_on_its_variable_or_its_file(tmp_path, monkeypatch, table, key):
    def start():
        invitation(Home(tmp_path), FOUNDER, None)
        node_program(Home(tmp_path), FOUNDER, choose_ports(FOUNDER))

    monkeypatch.setattr("dsd_launcher.ports.is_taken", lambda _: False)
    monkeypatch.setattr("dsd_core.cli.settings.config_file", lambda: tmp_path / "config.toml")
    (tmp_path / "config.toml").write_text(f'[{table}]\n{key} = "tcp://10.0.0.1:80"')
    with pytest.raises(UsageError, match=rf"^{key} in \[{table}\] of .*config.toml cannot be used: .*'tcp://10.0.0.1:80'"):
        start()
    monkeypatch.setenv(variable := f"DSD_{key.upper().replace('-', '_')}", "tcp://10.0.0.2:80")
    with pytest.raises(UsageError, match=rf"^\${variable} cannot be used: .*'tcp://10.0.0.2:80'.*`dsd up --{key}`$"):
        start()


def test_config_show_hides_a_join_code():
    shown = CliRunner().invoke(client_cli, ["config", "show"], env={"DSD_JOIN": f"{CODE}@attic"}).output
    assert 'join = ["(a join code)"]' in shown
