"""`dsd backup` and `dsd restore` on homes that do not run, and their answers to bad input."""

import json
import quopri
import random
import shutil
import socket
import sys
import textwrap
import time
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import Setup
from dsd_core.network.identity import Identity
from dsd_core.network.joining.last_swarm import FILE, LastSwarm
from dsd_launcher.__main__ import cli
from dsd_launcher.backup import advise_backup, read_backup, refuse_second_swarm
from dsd_launcher.backup_file import Backup, checksum
from dsd_launcher.home import Home
from dsd_launcher.saved_setup import updated
from dsd_node.commands.invitations import Invitations
from dsd_node.directory_lock import DirectoryLock

FROZEN = Path(__file__).parents[1] / "stored_formats" / "version_1" / "backup.json"


def dsd(home, *words):
    return CliRunner().invoke(cli, [*map(str, words), "--data-dir", str(home.directory)], catch_exceptions=False).output


def assert_refused(home, *words, match):
    """Check that a command fails with one line, and changes no file of any home."""

    def files():
        return {path: path.read_bytes() for path in home.directory.parent.rglob("*") if path.is_file()}

    before = files()
    with pytest.raises(UsageError, match=match) as refusal:
        dsd(home, *words)
    assert "\n" not in str(refusal.value)
    assert files() == before


@pytest.fixture
def found(tmp_path):
    def found(name):
        home = Home(tmp_path / name)
        options = {"trust": "east", "memory": "8", "api-key": "hunter2"}
        home.save_setup(setup := updated(None, "smollm2", (), options, new=False, new_code=home.create_swarm))
        own = Address(*closed_port.getsockname()), Identity.load_or_create(home.node_dir).peer_id
        LastSwarm(home.node_dir).keep(setup.seeds.token([own]), "smollm2")
        Invitations(home.node_dir).issue("east", may_serve=True)
        return home

    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        yield found


@pytest.fixture
def north(found):
    return found("north")


@pytest.fixture
def file(north, tmp_path):
    dsd(north, "backup", tmp_path)
    return next(tmp_path.glob("dsd-backup-*.json"))


@pytest.fixture
def new(tmp_path):
    return Home(tmp_path / "new")


def test_one_small_private_file_restores_the_founder_without_the_old_machines_options(north, file, new):
    assert file.stat().st_size < 2048
    assert sys.platform == "win32" or file.stat().st_mode & 0o777 == 0o600
    assert "hunter2" not in file.read_text()
    dsd(new, "restore", file)
    setup = updated(new.read_setup(), None, (), {}, new=False, is_restored=new.is_restored)
    assert setup == Setup(north.read_setup().join, None, True, {"trust": "east"})
    assert read_backup(new.directory).encode() == file.read_bytes()


def test_a_restore_keeps_the_privacy_options_and_names_those_that_the_backup_lacks(north, new, tmp_path):
    north.save_setup(replace(north.read_setup(), options={"prefix-cache-disk": "0", "memory": "8"}))
    dsd(north, "backup", tmp_path / "backup.json")
    printed = dsd(new, "restore", tmp_path / "backup.json")
    assert new.read_setup().options == {"prefix-cache-disk": "0"}
    assert "It has these options: --prefix-cache-disk=0\nIts prompts may reach every member" in printed
    assert "caches prompts" not in printed


@pytest.mark.parametrize(("flag", "is_advised"), [("trust", True), ("memory", False)])
def test_a_change_that_the_backup_lacks_asks_for_a_new_one(north, file, capsys, flag, is_advised):
    previous = north.read_setup()
    advise_backup(north, replace(previous, options={**previous.options, flag: "9"}), previous)
    assert ("No backup has the new options" in capsys.readouterr().out) == is_advised


@pytest.mark.parametrize("part", ["", "node"])
def test_a_copied_directory_restores_although_it_has_lost_its_modes(north, new, tmp_path, part):
    copy = shutil.copytree(north.directory / part, tmp_path / "stick")
    for path in (copy, *copy.rglob("*")):
        path.chmod(0o777)
    dsd(new, "restore", copy)
    assert Backup.of_node(new.node_dir).encode() == Backup.of_node(north.node_dir).encode()


def test_reading_a_directory_writes_no_file_that_a_kill_could_leave(north, tmp_path, monkeypatch):
    copy = shutil.copytree(north.directory, tmp_path / "stick")
    monkeypatch.setattr("dsd_core.system.atomic_file.writing", lambda path, **_: pytest.fail(f"{path} is written"))
    assert read_backup(copy).identity.peer_id == Backup.of_node(north.node_dir).identity.peer_id
    (copy / "node" / "identity.key").chmod(0o644)
    with pytest.raises(UsageError, match="open to other users"):
        Backup.of_node(copy / "node")


def test_up_founds_no_second_swarm_over_a_node_directory_which_restores_in_place(north, new):
    shutil.copytree(north.node_dir, new.node_dir)
    for words in (["up"], ["up", "smollm2"]):
        assert_refused(new, *words, match="has already founded a swarm; resume it with `dsd restore`")
    dsd(new, "restore", new.node_dir)
    assert new.read_setup().join == north.read_setup().join


def test_a_swarm_that_never_ran_does_not_block_the_next(new):
    new.create_swarm()
    assert refuse_second_swarm(new) is None


def test_a_damaged_or_missing_backup_is_refused(north, file, new):
    file.write_text(file.read_text().replace("smollm2", "smollm3"))
    assert_refused(new, "restore", file, match="is damaged, or is not from `dsd backup`; use another copy")
    assert_refused(new, "restore", file.with_name("none"), match="cannot read")
    assert_refused(new, "restore", file.parent, match="lacks a founder's")
    (north.node_dir / "identity.key").write_text("peer id")
    assert_refused(new, "restore", north.node_dir, match=r"north.node.identity.key is damaged.*; use another copy")


def test_another_swarms_backup_is_refused(found, file):
    assert_refused(found("other"), "restore", file, match="is the backup of another swarm")


def test_a_living_home_is_not_overwritten(north, file, new):
    assert_refused(north, "restore", file, match="already is that founder")
    with DirectoryLock(north.directory) as lock:
        lock.take()
        assert_refused(north, "restore", file, match="`dsd up` is running here")
    new.save_setup(Setup(north.read_setup().join))
    assert_refused(new, "restore", file, match="has a home with another key")


def test_only_a_founder_writes_a_backup_and_never_over_a_file(north, file, new):
    assert_refused(north, "backup", file, match="exists, and is not overwritten")
    new.save_setup(Setup(north.read_setup().join))
    assert_refused(new, "backup", file.parent, match="only the machine that created")


def test_the_founder_is_told_once_to_make_a_backup(north, new, capsys):
    setup = north.read_setup()
    for home, its_setup in ((north, setup), (north, setup), (new, Setup(setup.join))):
        advise_backup(home, its_setup)
    assert capsys.readouterr().out.count("`dsd backup`") == 1


def parsed(content):
    try:
        return Backup.decode(content, Path("file")).encode()
    except UsageError as error:
        return error.cause


DAMAGED, LATER = "file is damaged, or is not from `dsd backup`", "file is from a later release"


def test_random_damage_is_refused_or_changes_nothing():
    chance, valid = random.Random(0), FROZEN.read_bytes()
    for _ in range(3000):
        at = chance.randrange(len(valid))
        damaged = valid[:at] + chance.randbytes(chance.randrange(3)) + valid[at + chance.choice((0, 1, 1, 50, len(valid))) :]
        assert parsed(damaged) in (valid, DAMAGED)
    assert parsed(b"[" * 100_000) == DAMAGED
    assert parsed(b"\xef\xbb\xbf" + valid.replace(b"\n", b"\r\n")) == valid


def wrapped(text, width, **options):
    return "\n".join(piece for line in text.splitlines() for piece in textwrap.wrap(line, width, **options))


PASTED = {
    "no-break spaces": lambda text: text.replace(" ", "\xa0").encode(),
    "Windows-1252": lambda text: text.replace("  ", "\xa0 ").encode("cp1252"),
    "UTF-16": lambda text: wrapped(text, 76).encode("utf-16"),
    "quoted twice": lambda text: textwrap.indent(wrapped(textwrap.indent(text, "> "), 72), "> ").encode(),
    "letter": lambda text: f'Hi {{"Mia"}},\n\n```json\n{text}```\n-- \nSent from my "phone" {{:\n'.encode(),
    "typography": lambda text: text.replace(' "', " “").replace('"', "”").replace("--", "—").replace("a", "a\u200b").encode(),
    "source of a mail": lambda text: b"Subject: backup\n\n" + quopri.encodestring(text.replace("  ", "\xa0 ").encode()),
    "one line": lambda text: " ".join(text.split()).encode(),
    "sorted": lambda text: json.dumps(json.loads(text), sort_keys=True).encode(),
}


@pytest.mark.parametrize("change", PASTED)
def test_a_backup_that_was_pasted_into_a_mail_opens(change):
    assert parsed(PASTED[change](FROZEN.read_text())) == FROZEN.read_bytes()


@pytest.mark.parametrize("options", [{}, {"drop_whitespace": False}, {"break_long_words": False}, {"subsequent_indent": "  "}])
def test_wrapped_lines_are_joined_with_the_spaces_that_they_had(options):
    whole = replace(read_backup(FROZEN), model="/home/Zoë Lee/My models/a long name of a file with spaces Q4.gguf").encode()
    assert {parsed(wrapped(whole.decode(), width, **options).encode()) for width in range(40, 101, 3)} == {whole}


def test_a_backup_that_cannot_be_repaired_names_the_line_and_quotes_nothing():
    pasted = "Hello,\n\n" + FROZEN.read_text().replace('"model":', '"model"')
    with pytest.raises(UsageError) as refusal:
        Backup.decode(pasted.encode(), Path("file"))
    assert str(refusal.value) == f"{DAMAGED}; correct its line 9 or the one before, or use another copy, even an older one"


def test_wrong_fields_with_a_right_checksum_are_refused():
    def with_field(name, value):
        changed = fields | {name: value}
        return json.dumps(changed | {"sha256": checksum(changed)}).encode()

    fields = {name: value for name, value in json.loads(FROZEN.read_bytes()).items() if name != "sha256"}
    assert {parsed(with_field(name, value)) for name in fields for value in (None, [1], [{}], {"name": 1})} == {DAMAGED}
    assert parsed(with_field("proof", "00" * 16)) == DAMAGED
    assert parsed(with_field("version", 2)) == LATER


@pytest.mark.parametrize(("command", "printed"), [("invite", "dsd up --join"), ("backup", "saved the founder")])
def test_a_command_waits_for_a_founder_that_is_starting(north, tmp_path, monkeypatch, command, printed):
    unwritten = {path: path.rename(tmp_path / path.name) for path in (north.node_dir / FILE, north.setup_file)}

    def write_next_file(_):
        path, kept = unwritten.popitem()
        kept.rename(path)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time, "sleep", write_next_file)
    with DirectoryLock(north.directory) as launcher:
        launcher.take()
        assert printed in dsd(north, command, "south")


@pytest.mark.parametrize(("command", "printed"), [("invite", "dsd up --join"), ("backup", "saved the founder")])
def test_a_command_waits_for_a_launcher_that_has_written_nothing_yet(north, tmp_path, monkeypatch, command, printed):
    unwritten = north.directory.rename(tmp_path / "unwritten")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(time, "sleep", lambda _: unwritten.rename(north.directory))
    assert printed in dsd(north, command, "south")


def test_a_machine_where_nothing_starts_has_no_swarm(new, monkeypatch):
    monkeypatch.setattr("dsd_launcher.home.LAUNCH_SECONDS", 0.01)
    assert_refused(new, "invite", "south", match="in no swarm yet")


def test_a_starting_founder_does_not_invite_to_the_swarm_of_a_plain_node(north, found, tmp_path, monkeypatch):
    plain, unwritten = found("plain").node_dir, north.setup_file.rename(tmp_path / "unwritten")
    ledgers = {file: file.read_text() for node in (north.node_dir, plain) for file in node.glob("invitations/*.json")}
    monkeypatch.setattr(Home, "__init__", lambda home, _: vars(home).update(vars(north)))
    monkeypatch.setattr("dsd_launcher.switching.data_dirs.of_node", lambda _: plain)
    monkeypatch.setattr(time, "sleep", lambda _: unwritten.rename(north.setup_file))
    with DirectoryLock(north.directory) as launcher:
        launcher.take()
        CliRunner().invoke(cli, ["invite", "south"], catch_exceptions=False)
    assert [file.read_text() != before for file, before in ledgers.items()] == [True, False]


def test_only_a_stopped_founder_is_told_to_start(north, monkeypatch):
    monkeypatch.setattr("dsd_launcher.home.START_SECONDS", 0.0)
    (north.node_dir / FILE).unlink()
    assert_refused(north, "invite", "south", match="start it")
    with DirectoryLock(north.directory) as launcher:
        launcher.take()
        with pytest.raises(UsageError, match="still starting"):
            dsd(north, "invite", "south")
