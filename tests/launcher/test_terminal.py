"""The words of `dsd`: advice, progress, news of the swarm, and the log."""

import asyncio
from contextlib import closing

import pytest
from click.testing import CliRunner

from dsd_core.local_state.home_files import LauncherState
from dsd_core.reporting.swarm_news import SETTLED_SECONDS, UNSPLIT, SwarmNews
from dsd_launcher import logs, progress
from dsd_launcher.__main__ import cli
from dsd_launcher.child import ChildProgram, Exit, run_child
from dsd_launcher.output import UserOutput
from dsd_launcher.progress import Progress
from dsd_launcher.transfer import Transfer

LEFT = "laptop (layers 4:8) stopped answering at 21:07"
WELL = {"is_ready": True, "outage": None, "departed": {}, "context_length": 32768, "model_context_length": 131072}
WELL |= {"context_limits": {}}
WELL |= {"draft_model": None}
DOWN = WELL | {"is_ready": False, "outage": f"{LEFT}; do this", "departed": {"id": LEFT}, "context_length": None}
DOWN |= {"missed_machine": "laptop"}


async def test_a_childs_error_arrives_as_it_is(tmp_path):
    (tmp_path / "failing.py").write_text(
        "import click\nfrom dsd_core import errors\nfrom dsd_core.cli.command import main\n"
        "def fail(): raise errors.UsageError('too large', 'serve fewer --layers', 'raise --memory')\n"
        "main(click.command(fail), 'dsd-node')"
    )
    program = ChildProgram("node", "failing", [], {"PYTHONPATH": str(tmp_path)})
    ended = await run_child(program, asyncio.Event(), print, print)
    assert ended == Exit(2, "too large; serve fewer --layers, or raise --memory")


@pytest.mark.parametrize(
    ("arguments", "place"),
    [(["use", "a", "--memory", "8"], "`dsd up --memory"), (["up", "--mmproj=a"], "mmproj under [client]")],
)
def test_a_flag_that_belongs_elsewhere_is_refused_with_its_place(arguments, place):
    assert place in str(CliRunner().invoke(cli, arguments).exception)


def test_a_download_shows_its_recent_speed_and_not_that_of_its_resumption():
    transfer, mib = Transfer(), 1 << 20
    assert transfer.describe(0, 4096 * mib, now=0) == "0% of 4.0 GiB"
    texts = [transfer.describe((1024 + 20 * second) * mib, 4096 * mib, now=second) for second in range(1, 13)]
    assert texts[-1] == "30% of 4.0 GiB, 20 MiB/s, 2 min left"
    assert transfer.describe(mib, 100 * mib, now=13) == "1% of 100 MiB"


def told(*timed_reports):
    lines = []
    news = SwarmNews(lines.append, lambda: lines.append("ready"))
    for now, report in timed_reports:
        news.note(report)
        news.tell(now)
    return lines


def test_a_lost_machine_is_named_once_and_its_return_is_told():
    loading = DOWN | {"outage": None, "departed": {}}
    lines = told((0, WELL), (1, DOWN), (9, DOWN), (20, loading), (30, WELL), (31, WELL))
    assert lines == ["context: 32,768 tokens", f"waiting: {LEFT}; do this", "ready"]


def test_a_spare_machine_is_named_only_if_it_stays_away():
    away = WELL | {"departed": {"id": LEFT}}
    assert told((0, away), (1, WELL), (9, WELL))[1:] == []
    assert told((0, away), (4, away), (9, away))[1:] == [f"note: {LEFT}"]


def test_a_flapping_machine_ends_in_one_line_until_it_is_steady():
    flaps = [(second, DOWN if second % 10 else WELL) for second in range(0, 605, 5)]
    lines = told(*flaps)
    assert (len(lines), lines[-1].startswith("warning: laptop keeps leaving and returning")) == (8, True)
    assert told(*flaps, (600 + SETTLED_SECONDS, WELL))[8:] == ["ready"]


@pytest.mark.parametrize(
    ("tokens", "longest", "text"),
    [(8192, 8192, "8,192 tokens, the model's limit"), (14336, 40960, "14,336 of the model's 40,960 tokens; for more")],
)
def test_a_short_context_comes_with_advice_only_if_the_model_has_more(tokens, longest, text):
    [line] = told((0, WELL | {"context_length": tokens, "model_context_length": longest}))
    assert (line.startswith(f"context: {text}"), "--context-length 32768" in line) == (True, tokens < longest)


def test_the_advice_for_more_context_names_the_machines_that_limit_it():
    limits = {"desk (layers 0:8)": 19000, "laptop (layers 8:30)": 5274}
    [line] = told((0, WELL | {"context_length": 5274, "model_context_length": 8192, "context_limits": limits}))
    assert "run `dsd up --context-length 8192` on laptop (layers 8:30), once `dsd plan --context-length 8192` has" in line


def test_a_page_on_all_addresses_is_shown_with_those_of_the_lan(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(progress, "hosts_for_devices", lambda: ["192.0.2.5", "2001:db8::5"])
    with closing(UserOutput(tmp_path / "log", verbose=False)) as output:
        Progress(LauncherState(), output, lambda url: None).on_gateway_event(
            {"event": "listening", "url": "http://0.0.0.0:4180"}
        )
    assert capsys.readouterr().out == "page: http://127.0.0.1:4180, and from other devices http://192.0.2.5:4180\n"


def test_machines_that_each_hold_the_whole_model_are_told_once_that_it_is_not_split():
    lines = told(*((now, WELL | {"whole_copies": copies}) for now, copies in enumerate((0, 1, 2, 0, 3))))
    assert lines[1:] == [f"note: {UNSPLIT}"]
    assert told((0, WELL | {"whole_copies": 1}))[1:] == []


def test_a_restart_shows_how_stored_layers_get_into_memory(tmp_path, capsys):
    span = {"layers": [0, 23], "total_bytes": 10 << 30}
    with closing(UserOutput(tmp_path / "log", verbose=False)) as output:
        shown = Progress(LauncherState(), output, print)
        shown.on_node_event({"event": "loading", "loaded_bytes": 10 << 30, **span})
        for gib in (1, 2, 3, 9, 10):
            shown.on_node_event({"event": "reading", "loaded_bytes": gib << 30, **span})
    lines = [f"loading: layers 0:23 from the disk, {percent}% of 10.0 GiB" for percent in (10, 20, 90)]
    assert capsys.readouterr().out.splitlines() == lines


def test_the_projectors_download_is_shown_in_steps(tmp_path, capsys):
    report = {"event": "swarm", "needed": [], "outage": None, "drafts": {"source": None, "tokens_per_round": None}}
    downloads = [None, *({"loaded_bytes": mib << 20, "total_bytes": 800 << 20} for mib in (8, 16, 400)), None]
    with closing(UserOutput(tmp_path / "log", verbose=False)) as output:
        shown = Progress(LauncherState(), output, print)
        for download in downloads:
            shown.on_gateway_event(report | {"projector_download": download})
    lines = [f"images: fetching the projector, {percent}% of 800 MiB" for percent in (1, 50)]
    assert capsys.readouterr().out.splitlines() == lines


def test_the_log_is_printed_and_followed_across_a_rotation(tmp_path, monkeypatch):
    log, older = tmp_path / "dsd.log", tmp_path / "dsd.log.1"
    older.write_text("a\nb\n")
    log.write_text("c\nhalf")

    def rotate():
        log.write_text("c\nhalf a line\n")
        log.replace(older)
        log.write_text("d\n")

    def interrupt():
        raise KeyboardInterrupt

    steps = iter([rotate, interrupt])
    monkeypatch.setattr(logs.time, "sleep", lambda _: next(steps)())
    assert CliRunner().invoke(cli, ["logs", "-fn2", f"--data-dir={tmp_path}"]).stdout == "b\nc\nhalf a line\nd\n"


def test_a_better_split_is_told_once_each_time_that_it_begins_to_wait():
    advice = ("run it", "run it", None, "run it")
    lines = told(*((now, WELL | {"better_split": text}) for now, text in enumerate(advice)))
    assert lines[1:] == ["note: run it"] * 2
