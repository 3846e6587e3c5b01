"""`dsd-client demo` prints its comparison and leaves no processes behind, even when interrupted."""

import json
import re
import signal
import sys
import time
from pathlib import Path

import pytest

from dsd_client.swarm.conversation_options import SPECULATIONS
from dsd_engine.weights import toy_model
from tests.end_to_end.conftest import SECONDS, Commands, ended


def _is_whole(directory: Path) -> bool:
    try:
        json.loads((directory / "config.json").read_text())
    except (OSError, ValueError):
        return False
    return (directory / "model.safetensors").exists() and (directory / "tokenizer.json").exists()


pytestmark = [
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="looks for processes in /proc"),
    pytest.mark.skipif(
        not (_is_whole(toy_model.TARGET) and _is_whole(toy_model.DRAFTER)), reason="the embedded pair is not there"
    ),
]


def nothing_left(commands: Commands, seconds: float = 10.0) -> bool:
    deadline = time.monotonic() + seconds
    while commands.left_behind() and time.monotonic() < deadline:
        time.sleep(0.1)
    return not commands.left_behind()


@pytest.mark.faults("benchmarks")
def test_the_demo_answers_and_compares(commands: Commands) -> None:
    # Four processes import PyTorch, which takes a slow host a minute of CPU time while other tests start theirs.
    found = ended(commands.start("dsd-client", "demo", "--delay", "2", "--no-chat"), 3 * SECONDS)
    assert found.code == 0, found
    assert "Traceback" not in found.err
    for column in ("speculation", "tokens/s", "acceptance", "frames", "sent", "received", "same text"):
        assert column in found.out
    [rows] = compared(found.out)
    assert len(re.findall(r"layers \d:\d +127\.0\.0\.1:\d+ +pid \d+", found.out)) == 3
    assert float(rows["off"][1]) > 0
    assert nothing_left(commands)


@pytest.mark.faults("benchmarks")
def test_the_demo_compares_with_a_chat_model_too(commands: Commands, smollm2: str) -> None:
    found = ended(commands.start("dsd-client", "demo"), 2 * SECONDS)  # It runs two swarms in turn.
    assert found.code == 0, found
    chat, _ = compared(found.out)
    assert "SmolLM2: " in found.out
    assert chat["streaming"][2] not in ("-", "0%"), "drafts of an email that is copied are accepted"


def compared(out: str) -> list[dict[str, list[str]]]:
    """The rows of each table, by mode. All modes wrote the same texts."""
    lines = (re.findall(r"[\w.%/-]+", line) for line in out.splitlines())
    rows = [cells for cells in lines if len(cells) > 6 and cells[0] in SPECULATIONS]
    assert [cells[0] for cells in rows] == [*SPECULATIONS] * (len(rows) // len(SPECULATIONS))
    assert {cells[-1] for cells in rows} == {"yes"}
    tables = range(0, len(rows), len(SPECULATIONS))
    return [{cells[0]: cells for cells in rows[start : start + len(SPECULATIONS)]} for start in tables]


@pytest.mark.faults("benchmarks")
@pytest.mark.parametrize(
    ("sign", "pause"),
    [("Starting", 0.0), ("Starting", 3.0), ("pid", 0.0), ("Answer:", 1.0)],
    ids=lambda part: str(part),
)
def test_ctrl_c_leaves_no_process_behind(commands: Commands, sign: str, pause: float) -> None:
    demo = commands.start("dsd-client", "demo", "--no-chat", bufsize=0)
    assert demo.stdout is not None
    shown = ""
    deadline = time.monotonic() + SECONDS
    while sign not in shown and time.monotonic() < deadline:
        shown += demo.stdout.readline() if sign != "Answer:" else demo.stdout.read(1)
    time.sleep(pause)
    demo.send_signal(signal.SIGINT)
    found = ended(demo)
    assert found.code == 130
    assert "Traceback" not in found.err
    assert nothing_left(commands), commands.left_behind()
