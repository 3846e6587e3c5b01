"""Precedence of flags, environment, config file and defaults, and errors in the config file."""

import json
import os
import tomllib
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from dsd_client.__main__ import cli as client_cli
from dsd_core.address import Address
from dsd_core.cli.settings import Program, config
from dsd_core.errors import UsageError
from dsd_core.network.access.swarm_secret import swarm_id
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_node.__main__ import cli as node_cli
from dsd_node.commands.node_options import node_config


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith("DSD_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "dsd").mkdir()
    return tmp_path / "dsd" / "config.toml"


def run(cli: click.Command, *arguments: str) -> str:
    done = CliRunner().invoke(cli, list(arguments), catch_exceptions=False, standalone_mode=False)
    assert done.exception is None
    return done.stdout


def settings(*, cli: click.Command = client_cli) -> dict[str, Any]:
    return json.loads(run(cli, "config", "show", "--json"))  # type: ignore[no-any-return]


@click.group(cls=Program)
def program() -> None:
    """With a command that says what it was given."""


@program.command()
@click.option("--new-tokens", type=int, default=1)
@click.option("--join", multiple=True)
@click.option("--loud/--soft")
@click.option("--json", "as_json", is_flag=True)
def say(new_tokens: int, join: tuple[str, ...], loud: bool, as_json: bool) -> None:
    click.echo(f"{new_tokens} {join} {loud} {as_json}")


program.add_command(config)


def test_precedence_is_flags_then_environment_then_file_then_defaults(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run(program, "say") == "1 () False False\n"
    file.write_text('[client]\nnew-tokens = 2\njoin = ["a", "b"]\nloud = true\n')
    assert run(program, "say") == "2 ('a', 'b') True False\n"
    monkeypatch.setenv("DSD_NEW_TOKENS", "3")
    monkeypatch.setenv("DSD_JOIN", "c d")
    monkeypatch.setenv("DSD_LOUD", "0")
    assert run(program, "say") == "3 ('c', 'd') False False\n"
    assert run(program, "say", "--new-tokens", "4", "--join", "e", "--loud") == "4 ('e',) True False\n"


def test_json_output_cannot_be_set_by_environment_or_file(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSD_JSON", "1")
    assert run(program, "say") == "1 () False False\n"
    file.write_text("[client]\njson = true\n")
    with pytest.raises(UsageError, match="has no option 'json'"):
        run(program, "say")


def test_a_single_string_is_accepted_for_a_list_option(file: Path) -> None:
    file.write_text('[client]\njoin = "127.0.0.1:4100"\n')
    assert run(program, "say") == "1 ('127.0.0.1:4100',) False False\n"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("[client]\nnwe-tokens = 1", "did you mean new-tokens?"),
        ("[cleint]", "did you mean client?"),
        ("model = 'x'", "an unknown table 'model'"),
        ("client = 1", r"write \[client\] on a line of its own"),
        ("[client", "cannot be read"),
        ("[client]\nloud = 'yes'", "loud in .* must be true or false"),
        ("[client]\nnew-tokens = [1]", "new-tokens in .* must be a string or a number"),
        ("[client]\nnew-tokens = true", "new-tokens in .* must be a string or a number"),
        ("[client]\njoin = [[1]]", "join in .* must be a string or an array"),
    ],
)
def test_an_invalid_config_file_is_refused_with_its_path_and_the_cause(file: Path, content: str, message: str) -> None:
    file.write_text(content)
    with pytest.raises(UsageError, match=message) as raised:
        run(program, "say")
    assert str(file) in str(raised.value)


def refusal_of(*arguments: str) -> str:
    with pytest.raises(click.BadParameter, match="not a valid integer") as refused:
        CliRunner().invoke(program, ["say", *arguments], catch_exceptions=False, standalone_mode=False)
    return refused.value.format_message()


def test_an_invalid_value_is_refused_with_its_origin(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "for '--new-tokens':" in refusal_of("--new-tokens", "many")
    file.write_text("[client]\nnew-tokens = 'many'")
    assert f"for new-tokens in [client] of {file}:" in refusal_of()
    monkeypatch.setenv("DSD_NEW_TOKENS", "several")
    assert "for $DSD_NEW_TOKENS:" in refusal_of()


def test_config_show_prints_an_invalid_value_with_its_origin_and_problem(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file.write_text("[client]\nnew-tokens = 'many'")
    assert settings(cli=program)["new-tokens"] == {
        "value": "many",
        "origin": str(file),
        "problem": "'many' is not a valid integer.",
    }
    [line] = [line for line in run(program, "config", "show").splitlines() if line.startswith("new-tokens")]
    assert line.split() == f"new-tokens = \"many\" # {file}: 'many' is not a valid integer.".split()
    monkeypatch.setenv("DSD_NEW_TOKENS", "several")
    assert settings(cli=program)["new-tokens"]["origin"] == "$DSD_NEW_TOKENS"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_config_files_in_windows_encodings_are_read(file: Path, encoding: str) -> None:
    file.write_text("[client]\nnew-tokens = 12\n", encoding, newline="\r\n")
    assert run(program, "say") == "12 () False False\n"


def test_a_variable_holds_one_stop_string_and_the_file_several(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file.write_text('[client]\nstop = ["7 shells", "Question:"]\n')
    assert settings()["stop"]["value"] == ["7 shells", "Question:"]
    monkeypatch.setenv("DSD_STOP", "8 shells")
    monkeypatch.setenv("DSD_JOIN", "127.0.0.1:1 127.0.0.1:2")
    assert settings()["stop"]["value"] == ["8 shells"]
    assert settings()["join"]["value"] == ["127.0.0.1:1", "127.0.0.1:2"]


def test_a_tilde_is_expanded_in_path_settings(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/mia")
    paths = {key for cli in (client_cli, node_cli) for key, option in cli.options.items() if option.metavar in ("DIR", "FILE")}
    assert paths == {"api-keys", "data-dir", "prompts", "out", "schema"}
    file.write_text('[client]\ndata-dir = "~/dsd"\n[node]\ndata-dir = "~/dsd"\n')
    monkeypatch.setenv("DSD_OUT", "~/figures")
    monkeypatch.setenv("DSD_PROMPTS", "~/prompts.jsonl")
    assert {key: settings()[key]["value"] for key in paths} == {
        "api-keys": None,
        "data-dir": "/home/mia/dsd",
        "out": "/home/mia/figures",
        "prompts": "/home/mia/prompts.jsonl",
        "schema": None,
    }
    assert settings(cli=node_cli)["data-dir"]["value"] == "/home/mia/dsd"


def test_config_show_reports_the_origin_of_each_value(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file.write_text("[client]\nseed = 7\n[node]\nlisten = '127.0.0.1:4200'\n")
    monkeypatch.setenv("DSD_MODEL", "some/model")
    ours = settings()
    assert ours["seed"] == {"value": 7, "origin": str(file)}
    assert ours["model"] == {"value": "some/model", "origin": "$DSD_MODEL"}
    assert ours["speculation"] == {"value": "streaming", "origin": "default"}
    assert "listen" not in ours
    theirs = settings(cli=node_cli)
    assert theirs["listen"] == {"value": "127.0.0.1:4200", "origin": str(file)}
    assert theirs["model"]["origin"] == "$DSD_MODEL"
    assert "seed" not in theirs


@pytest.mark.parametrize(("cli", "table"), [(client_cli, "client"), (node_cli, "node")])
def test_the_output_of_config_show_is_a_valid_config_file(
    file: Path, cli: Program, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DSD_JOIN", "127.0.0.1:1 127.0.0.1:2")
    shown = run(cli, "config", "show", "--origin")
    assert "# $DSD_JOIN" in shown
    file.write_text(shown)
    monkeypatch.delenv("DSD_JOIN")
    assert tomllib.loads(shown)[table]["join"] == ["127.0.0.1:1", "127.0.0.1:2"]
    assert settings(cli=cli)["join"] == {"value": ["127.0.0.1:1", "127.0.0.1:2"], "origin": str(file)}


def test_surrounding_whitespace_is_stripped_from_variables_except_the_system_prompt(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DSD_API_KEY", " open sesame\r\n")
    monkeypatch.setenv("DSD_LISTEN", "127.0.0.1:4200\n")
    monkeypatch.setenv("DSD_SYSTEM", "Be brief.\n")
    context = client_cli.commands["serve"].make_context("serve", [])
    assert context.params["api_key"] == "open sesame"
    assert settings(cli=node_cli)["listen"]["value"] == "127.0.0.1:4200"
    assert settings()["system"]["value"] == "Be brief.\n"


def test_secrets_are_not_shown(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secret = bytes(range(32))
    token = JoinToken(((Address("127.0.0.1", 1), Identity.ephemeral().peer_id),), swarm_id(secret), secret).encode()
    monkeypatch.setenv("DSD_API_KEY", "open sesame")
    monkeypatch.setenv("DSD_JOIN", token)
    shown = run(client_cli, "config", "show")
    assert "sesame" not in shown
    assert token not in shown
    assert token[:12] in shown


def test_a_flag_alias_does_not_rename_the_setting(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for flag in ("--no-keep", "--no-prefix-cache"):
        assert client_cli.commands["chat"].make_context("chat", [flag]).params["no_keep"] is True
    file.write_text("[client]\nno-keep = true\n")
    assert settings()["no-keep"] == {"value": True, "origin": str(file)}
    monkeypatch.setenv("DSD_NO_KEEP", "1")
    assert settings()["no-keep"] == {"value": True, "origin": "$DSD_NO_KEEP"}


def config_of(command: str, *arguments: str):
    with node_cli.commands[command].make_context(command, list(arguments)) as context:
        not_of_a_node = {"verbose", "quiet", "log_format", "machines", "round_trip"}
        return node_config({key: context.params[key] for key in context.params.keys() - not_of_a_node})


def test_config_show_gives_a_number_of_sessions_and_only_the_default_yields_to_layers(file: Path) -> None:
    assert settings(cli=node_cli)["sessions"] == {"value": 4, "origin": "default"}
    for command in ("start", "doctor", "plan"):
        sizings = config_of(command).sizing, config_of(command, "--sessions", "4").sizing
        assert [(sizing.sessions, sizing.min_sessions) for sizing in sizings] == [(4, 1), (4, 4)]


def test_options_reach_their_fields_in_bytes_and_seconds_and_a_relay_has_its_own_defaults(file: Path) -> None:
    node, relay = config_of("start", "--memory=2", "--keep=1", "--idle-unload=2", "--no-lan"), config_of("relay")
    assert (node.memory, node.keep_seconds, node.idle_unload_seconds, node.lan) == (2 << 30, 60, 120, False)
    assert (node.listen.host, node.relay.nodes, relay.listen.host, relay.relay.nodes) == ("127.0.0.1", None, "0.0.0.0", 256)


@pytest.mark.parametrize(
    ("key", "value"),
    [("listen", "tcp://10.0.0.1:80"), ("announce", "home"), ("hours", "25"), ("relay", "many"), ("upload-limit", "0.01")],
)
def test_an_error_about_a_setting_says_where_it_is_set(file: Path, key: str, value: str) -> None:
    def notes(*arguments: str, **environment: str) -> list[str]:
        error = CliRunner().invoke(node_cli, ["start", *arguments], env=environment | {"DSD_NAME": "attic"}).exception
        assert isinstance(error, UsageError)
        return getattr(error, "__notes__", [])

    variable = f"DSD_{key.upper().replace('-', '_')}"
    file.write_text(f'[node]\n{key} = "{value}"')
    assert notes() == [f"--{key} is set by {key} in [node] of {file}"]
    assert notes(**{variable: value}) == [f"--{key} is set by ${variable}"]
    assert notes(f"--{key}={value}") == []


def test_a_file_in_another_encoding_is_refused_with_its_line(file: Path) -> None:
    file.write_bytes('[node]\nname = "K\u00f6ln"'.encode("cp1252"))
    with pytest.raises(UsageError, match="line 2 is not UTF-8; save it as UTF-8"):
        run(node_cli, "config", "show")
