"""Log output: one line per record, as text or JSON."""

import json
import logging
from collections.abc import Iterator
from importlib.util import find_spec

import pytest

from dsd_core.cli import logs
from dsd_core.network.identity import Identity
from dsd_node.commands.owner_controls import _Records


@pytest.fixture(autouse=True)
def restored() -> Iterator[None]:
    root = logging.getLogger()
    handlers = root.handlers[:]
    root.handlers.clear()  # or pytest's own would be closed
    yield
    root.handlers[:] = handlers


def logged(capsys: pytest.CaptureFixture[str], **how: object) -> list[str]:
    logs.configure(**how)  # type: ignore[arg-type]
    log = logging.getLogger("dsd_node.test")
    for say in (log.debug, log.info, log.warning):
        say("round %d of %s", 3, "9abc")
    return capsys.readouterr().err.splitlines()


def test_verbose_adds_debug_records_and_quiet_drops_info(capsys: pytest.CaptureFixture[str]) -> None:
    assert len(logged(capsys, verbose=True)) == 3
    assert len(logged(capsys)) == 2
    assert len(logged(capsys, quiet=True)) == 1


def test_text_logs_have_no_colours_outside_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    info, warning = logged(capsys)
    assert "round 3 of 9abc" in info
    assert "warning" in warning
    assert "\x1b" not in info


@pytest.mark.parametrize(("how", "is_brief"), [({}, True), ({"verbose": True}, False), ({"log_format": "json"}, False)])
def test_only_default_lines_omit_modules_whole_ids_and_sessions(capsys, how, is_brief):
    peer = Identity.ephemeral().peer_id
    logs.configure(**how)
    logging.getLogger("dsd_node.test").info("%s is in the swarm", peer)
    logging.getLogger("dsd_node.stage.session_table").info("session opened")
    err = capsys.readouterr().err
    assert f"{peer[:8] if is_brief else peer} is in the swarm" in err
    assert [text in err for text in (peer, "dsd_node.test", "session opened")] == [not is_brief] * 3
    logging.getLogger("dsd_node.stage.session_table").warning("ban %s", peer)
    assert peer in capsys.readouterr().err


def test_routine_loggers_name_existing_modules():
    assert all(find_spec(name) for name in logs.ROUTINE)


def test_json_logs_have_a_timestamp_event_level_and_logger(capsys: pytest.CaptureFixture[str]) -> None:
    info, warning = map(json.loads, logged(capsys, log_format="json"))
    assert info.pop("timestamp").endswith("Z")
    assert info == {"event": "round 3 of 9abc", "level": "info", "logger": "dsd_node.test"}
    assert warning["level"] == "warning"


@pytest.mark.parametrize("log_format", ["pretty", "json"])
def test_a_traceback_shows_no_variables(capsys: pytest.CaptureFixture[str], log_format: str) -> None:
    logs.configure(log_format=log_format)

    def fail(prompt: str) -> None:
        raise ValueError("no")

    try:
        fail("my " + "secret")
    except ValueError:
        logging.getLogger("dsd_node.test").exception("a bug")
    said = capsys.readouterr().err
    assert "ValueError: no" in said
    assert "my secret" not in said


FORGED = "\x1b]0;title\x07\x9b2J\r\n12:00:00 [warning] forged\u2028\u202e"


def log_forged_text(log):
    log.warning("refused %s", FORGED)
    log.error("a bug", exc_info=ValueError(FORGED))


def assert_two_records(text):
    lines = text.removesuffix("\n").split("\n")
    assert all(line.isprintable() for line in lines)
    assert (len([line for line in lines if not line.startswith(" ")]), text.count("forged")) == (2, 2)


@pytest.mark.parametrize("how", [{}, {"verbose": True}, {"log_format": "json"}])
def test_quoted_text_brings_no_terminal_code_and_begins_no_record(capsys, how):
    logs.configure(**how)
    log_forged_text(logging.getLogger("dsd_client.test"))
    assert_two_records(capsys.readouterr().err)


def test_the_same_holds_for_a_nodes_log_file():
    log, written = logging.Logger("dsd_node.test"), []
    log.addHandler(_Records(written.append))
    log_forged_text(log)
    assert_two_records("\n".join(written))
