"""A restart of `dsd-node start` takes the options of the earlier ones."""

import asyncio
import copy
import json
import logging
import random
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from dsd_core.address import Address
from dsd_core.cli.interpreter import SWITCH_SECONDS
from dsd_core.errors import AddressInUse, DsdError, InvalidSpan, Refused, StorageFull, UsageError, flags_in
from dsd_core.membership.ids import PeerId
from dsd_core.network import private_file
from dsd_core.sizes import GIB
from dsd_node.__main__ import cli
from dsd_node.commands import start as start_command
from dsd_node.commands.saved_options import FILE, LIMITS, SAVED, as_flags, read_options
from dsd_node.directory_lock import DirectoryLock
from dsd_node.limits.hours import Hours

FROZEN = Path(__file__).parents[2] / "stored_formats" / "node_options" / FILE
VOLUNTEER = "--join", "server.example.org", "--memory", "2", "--hours", "22-7", "--name", "attic", "--layers", "0:3"


@pytest.fixture
def start(tmp_path, monkeypatch, caplog):
    """Run `dsd-node start` up to the moment at which its node listens, and return the node's settings."""
    started = []

    async def follow_node(config, status, say):
        started[-1][1].set_result(None)

    def run(*arguments, error=None, env=None):
        async def serve(config, load=None, *, status=None):
            started.append((config, start_command.asyncio.get_running_loop().create_future()))
            if status:
                status.listening = config.listen, PeerId("id")
                await started[-1][1]
            if error:
                raise error

        monkeypatch.setattr(start_command, "serve", serve)
        done = CliRunner().invoke(cli, ["start", "--data-dir", str(tmp_path), *arguments], catch_exceptions=False, env=env)
        run.printed = done.stderr
        return started[-1][0]

    caplog.set_level(logging.INFO, "dsd_node")
    monkeypatch.setattr(start_command, "follow_node", follow_node)
    monkeypatch.setattr(start_command, "LISTEN_POLL_SECONDS", 0)
    monkeypatch.setattr("dsd_core.cli.logs.configure", lambda **_: None)
    monkeypatch.setattr("sys.setswitchinterval", lambda seconds: setattr(run, "switch_seconds", seconds))
    return run


def test_a_node_shortens_the_wait_for_the_gil_so_that_planning_hardly_slows_its_answers(start):
    start()
    assert start.switch_seconds == SWITCH_SECONDS


def test_a_restart_without_flags_keeps_the_limits_the_name_and_the_address(start):
    first = start(*VOLUNTEER)
    assert start.printed == ""
    for _ in range(2):
        again = start()
        assert (again.memory, again.hours, again.name, again.layers) == (2 * GIB, Hours.parse("22-7"), "attic", "0:3")
        assert again.listen == first.listen == Address("0.0.0.0", 4100)
    assert "--memory 2 " in start.printed
    assert "--fresh" in start.printed


def test_flags_and_the_environment_win_and_are_saved(start):
    start(*VOLUNTEER)
    assert start("--memory", "4").memory == 4 * GIB
    assert start(env={"DSD_NAME": "cellar"}).name == "cellar"
    assert start("--hours", "").hours is None
    again = start()
    assert (again.memory, again.name, again.hours) == (4 * GIB, "cellar", None)


def test_saved_limits_precede_the_settings_file(start, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    private_file.replace(tmp_path / "dsd" / "config.toml", b"[node]\nmemory = 8\n")
    start("--memory", "2")
    assert (start().memory, start("--fresh").memory) == (2 * GIB, 8 * GIB)


def test_another_swarm_or_model_keeps_only_what_still_applies(start):
    start(*VOLUNTEER, "--model", "smollm2")
    other_model = start("--model", "dsd-embedded")
    assert (other_model.layers, other_model.listen.host, other_model.memory) == (None, "127.0.0.1", 2 * GIB)
    other_swarm = start("--join", "127.0.0.1:4200")
    assert (other_swarm.model, other_swarm.listen.host, other_swarm.memory) == (None, "127.0.0.1", 2 * GIB)


@pytest.mark.parametrize("flags", [("--model", "dsd-embedded"), ("--role", "drafter")])
def test_a_start_that_names_its_model_stays_on_loopback_after_a_public_one(start, flags):
    start("--model", "smollm2", "--listen", "0.0.0.0:4100", "--announce", "server.example.org:4100")
    local = start(*flags)
    assert (local.listen, local.announce) == (Address("127.0.0.1", 4100), None)


@pytest.mark.parametrize("layers", [(), ("--layers", "auto")])
def test_a_private_swarms_model_is_not_saved_since_its_founder_may_switch_it(start, layers):
    start("--private", "--model", "smollm2", *layers)
    assert start().model is None


def test_local_models_and_heads_are_found_from_another_working_directory(start, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "weights").mkdir()
    (tmp_path / "head.gguf").touch()
    start("--model", "weights:Q8_0", "--draft-head", "head.gguf")
    again = start()
    assert (again.model, again.draft_head) == (f"{tmp_path / 'weights'}:Q8_0", str(tmp_path / "head.gguf"))


def test_a_model_name_that_is_too_long_for_a_path_reaches_the_node(start):
    assert start("--model", "x" * 5000).model == "x" * 5000


def test_a_start_that_cannot_listen_has_named_the_options_that_it_reused(start, tmp_path, monkeypatch):
    async def serve(config, *, status):
        raise AddressInUse("the address is taken")

    start("--listen", "192.0.2.1:4100")
    monkeypatch.setattr(start_command, "serve", serve)
    done = CliRunner().invoke(cli, ["start", "--data-dir", str(tmp_path)])
    assert (type(done.exception), "options: --listen 192.0.2.1:4100," in done.stderr) == (AddressInUse, True)


def test_a_json_log_gets_the_volunteers_lines_as_records(start, caplog):
    start("--name", "100%s")
    start("--log-format", "json")
    assert start.printed == ""
    assert "options: --name 100%s, as at the last start" in caplog.text


def test_the_expert_cache_is_off_until_it_is_asked_for_and_stays_until_it_is_turned_off(start):
    def cache_of(*arguments):
        options = start(*arguments).sizing.options
        return options.expert_cache_bytes, options.expert_cache_cpu_share

    assert cache_of() == (0, 0.0)
    assert cache_of("--expert-cache", "512MB", "--expert-cache-cpu-share", "0.95") == cache_of() == (512 << 20, 0.95)
    assert cache_of("--expert-cache", "off") == cache_of() == (0, 0.95)
    assert "nan is not a number" in CliRunner().invoke(cli, ["start", "--expert-cache-cpu-share", "nan"]).stderr


def test_the_opposite_of_a_saved_switch_ends_it(start):
    start("--no-lan", "--cpu-moe")
    start("--lan", "--no-cpu-moe")
    again = start()
    assert (again.lan, again.sizing.options.cpu_moe) == (True, False)


VALUES = {
    "memory": "2", "hours": "22-7", "name": "attic", "device": "cpu", "idle-unload": "10", "keep": "0",
    "prefix-cache-disk": "0", "peer-share": "0.1", "relay": "off", "relay-bandwidth": "5", "share-weights": False,
    "upload-limit": "5", "no-port-mapping": True, "no-lan": True, "activations": "fp32", "listen": "127.0.0.1:4100",
    "announce": "home.example.org:4100", "relay-port": "5100", "model": "smollm2", "layers": "0:3", "role": "target",
    "context-length": "512", "sessions": "1", "kv-cache-type": "q8_0", "cpu-moe": True, "swa-full": True, "dtype": "fp32",
    "deterministic": True, "draft-head": "off", "expert-cache": "4", "expert-cache-cpu-share": "0.95", "follow": False,
    "serve-on-battery": True, "traffic-limit": "50",
}  # fmt: skip
ENDINGS = {
    "a stop": ("loaded", None),
    "an error while it serves": ("loaded", Refused("it is revoked")),
    "Ctrl-C while it loads": ("listening", KeyboardInterrupt()),
    "SIGTERM while it loads": ("listening", asyncio.CancelledError()),
    "a crash while it loads": ("listening", RuntimeError()),
    "a failed load": ("listening", InvalidSpan("no such layers")),
    "a busy port": ("starting", AddressInUse("the address is taken")),
    "Ctrl-C before it listens": ("starting", KeyboardInterrupt()),
    "SIGTERM before it listens": ("starting", asyncio.CancelledError()),
    "a crash before it listens": ("starting", RuntimeError()),
}
"""How far a start gets, and what ends it."""


def named_as_unsaved(ending, capsys):
    said = " ".join([capsys.readouterr().err, *getattr(ending, "__notes__", ())])
    return {flag.removeprefix("--") for flag in flags_in(said.partition("not saved for the next start:")[2])}


@pytest.fixture
def end_start(tmp_path, monkeypatch, capsys):
    """Run a start with every saved option until it ends. Return the saved options at its last moment, and the named flags."""

    def run(reaches, ending, *more):
        at_last_moment = {}

        async def serve(config, *, status):
            if reaches != "starting":
                status.listening, status.has_loaded = (config.listen, PeerId("id")), reaches == "loaded"
                await has_saved.wait()
            at_last_moment.update(read_options(tmp_path))
            if ending:
                raise ending

        async def follow_node(config, status, say):
            has_saved.set()

        has_saved = asyncio.Event()
        monkeypatch.setattr(start_command, "serve", serve)
        monkeypatch.setattr(start_command, "follow_node", follow_node)
        arguments = [*shlex.split(as_flags({flag: VALUES[flag] for flag in SAVED})), "--data-dir", str(tmp_path), *more]
        try:
            cli.main(["start", *arguments], standalone_mode=False)
        except (DsdError, RuntimeError, asyncio.CancelledError) as error:  # click's Abort is a RuntimeError.
            return at_last_moment, named_as_unsaved(error, capsys)
        return at_last_moment, set()

    return run


@pytest.mark.parametrize("earlier", [(), ("--memory", "8", "--listen", "0.0.0.0:4100")], ids=["first", "later"])
@pytest.mark.parametrize("ending", ENDINGS)
def test_however_a_start_ends_its_limits_are_saved_and_any_other_option_is_saved_or_named(
    start, end_start, tmp_path, ending, earlier
):
    if earlier:
        start(*earlier)
    reaches, error = ENDINGS[ending]
    after_a_kill, named = end_start(reaches, copy.copy(error))
    saved = read_options(tmp_path)
    for flag in LIMITS:
        assert saved[flag] == after_a_kill[flag] == VALUES[flag]
    assert named == {flag for flag in SAVED if saved.get(flag) != VALUES[flag]}
    assert bool(named) == (reaches == "starting" or ending == "a failed load")


def test_a_start_in_the_directory_of_a_running_node_saves_nothing_and_says_so(start, end_start, tmp_path):
    private_file.replace(tmp_path / FILE, b'{"version": 1, "options": {"memory": "8"}}')
    with DirectoryLock(tmp_path) as lock:
        lock.take()
        saved, named = end_start("starting", UsageError("another node is running"), "--private")
    assert (saved, named) == ({"memory": "8"}, {*SAVED, "private"})


def test_a_start_on_a_full_disk_names_all_its_options(start, end_start, monkeypatch):
    def write_json(path, content):
        raise StorageFull("no space")

    monkeypatch.setattr("dsd_node.commands.saved_options.write_json", write_json)
    assert end_start("listening", InvalidSpan("no such layers")) == ({}, set(SAVED))


def test_the_format_of_activations_outlasts_a_restart_and_another_swarm(start):
    start("--activations", "fp32")
    assert start().activations == start("--join", "127.0.0.1:4200").activations == "fp32"


def test_int8_is_another_name_for_rot8_also_after_a_restart(start):
    assert start("--activations", "int8").activations == start().activations == "rot8"


def test_options_that_end_with_their_swarm_are_named(start):
    start("--listen", "192.0.2.1:4100", "--deterministic", "--memory", "2")
    assert start("--join", "server.example.org").listen.is_unspecified
    assert "options: no longer --deterministic --listen 192.0.2.1:4100," in start.printed
    start("--join", "server.example.org")
    assert "no longer" not in start.printed


def test_dsd_up_neither_reads_nor_changes_them(start, tmp_path):
    start("--memory", "2")
    assert start("--pause-dir", str(tmp_path), "--name", "x").memory is None
    assert (start().memory, start().name) == (2 * GIB, None)


def test_the_first_format_is_read(start, tmp_path):
    private_file.replace(tmp_path / FILE, FROZEN.read_bytes())
    config = start()
    assert (config.memory, config.hours, config.share_weights, config.lan) == (GIB // 2, Hours.parse("22-7"), False, False)
    assert (config.sizing.min_sessions, config.idle_unload_seconds, str(config.listen)) == (2, 600, "0.0.0.0:4100")


DAMAGED = [{"memory": value} for value in ("", "lots", "0", "nan", "inf", None, 0, True, ["2"])]
DAMAGED += [{"hours": "22-"}, {"memroy": "2"}, {"no-lan": "yes"}, {"listen": "nowhere"}, {"join": "host"}, None, []]


@pytest.mark.parametrize(
    "content",
    [
        *(json.dumps({"version": 1, "options": options}).encode() for options in DAMAGED),
        *(b"", b"\xff\0", b"[]", b"{}", b"[" * 60_000, b'{"version": 2, "options": {}}'),
    ],
    ids=lambda content: repr(content[-24:]),
)
def test_a_damaged_file_stops_the_start_with_one_line_until_the_limits_are_given_again(start, tmp_path, content):
    private_file.replace(tmp_path / FILE, content)
    with pytest.raises(UsageError, match=r"^the options in .*options\.json cannot be used: .*--fresh[^\n]*$"):
        start("--name", "attic")
    assert (tmp_path / FILE).read_bytes() == content
    start("--fresh", "--memory", "1")
    assert start().memory == GIB


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ('"memory": "8",', "not valid JSON in line 2, which has a comma too many"),
        ('"memory": "8"\n"name": "attic"', "not valid JSON in line 3, column 1"),
        ('"name": "K\u00f6ln"', "line 2 is not UTF-8"),
        ('"memory": "lots"', "--memory is invalid: 'lots' is not a size"),
        ('"hours": "22"', "--hours is '22'"),
        ('"no-lan": "true"', "'no-lan' must be true or false, without quotes"),
    ],
)
def test_a_fault_in_the_file_is_named_with_its_place(tmp_path, options, reason):
    private_file.replace(tmp_path / FILE, f'{{"version": 1, "options": {{\n{options}\n}}}}'.encode("cp1252"))
    with pytest.raises(UsageError, match=reason):
        read_options(tmp_path)


def test_an_error_about_a_saved_option_names_its_file(start, tmp_path):
    start("--idle-unload", "10")
    with pytest.raises(UsageError, match="--idle-unload") as refusal:
        start("--role", "drafter")
    assert refusal.value.__notes__[0].startswith(f"{tmp_path / FILE} adds --idle-unload 10")


def test_numbers_need_no_quotes(start, tmp_path):
    private_file.replace(tmp_path / FILE, b'{"version": 1, "options": {"memory": 8, "keep": 0, "idle-unload": 0.5}}')
    for _ in range(2):
        config = start()
        assert (config.memory, config.keep_seconds, config.idle_unload_seconds) == (8 * GIB, 0, 30)


def test_no_cut_or_changed_byte_drops_an_option_silently(tmp_path):
    whole, chance = FROZEN.read_bytes().strip(), random.Random(0)
    (tmp_path / FILE).touch(0o600)
    for _ in range(300):
        at = chance.randrange(len(whole))
        (tmp_path / FILE).write_bytes(whole[:at] + chance.choice([b"", chance.randbytes(1) + whole[at + 1 :]]))
        try:
            options = read_options(tmp_path)
        except UsageError:
            continue
        assert options.keys() == json.loads(whole)["options"].keys()


def test_layers_count_as_new_only_when_they_differ_from_the_saved_ones(start):
    starts = VOLUNTEER, (), ("--layers", "0:3"), ("--layers", "0:4")
    assert [list(start(*arguments).new_options) for arguments in starts] == [["layers"], [], [], ["layers"]]


def test_the_saved_layers_count_as_new_if_they_are_typed_for_another_model(start):
    starts = [("--model", name, "--layers", "0:3") for name in ("org/one", "org/one", "org/other")]
    assert [list(start(*arguments).new_options) for arguments in starts] == [["layers"], [], ["layers"]]
