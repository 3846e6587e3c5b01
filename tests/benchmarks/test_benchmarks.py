"""Smoke tests of the benchmarks at tiny sizes, with real processes, links, tables and files."""

import json
import sys
from pathlib import Path

import pytest

from benchmarks.eviction import replay
from benchmarks.papers import communication, table1
from benchmarks.serving import batching, memory
from dsd_engine.weights import toy_model

pytestmark = pytest.mark.faults("benchmarks")

TINY = ["--prompts", "2", "--tokens", "8", "--plain-tokens", "4", "--repeats", "1"]


def cells(path: Path) -> dict[str, dict[str, dict[str, object]]]:
    assert path.with_suffix(".png").stat().st_size > 1000
    found = json.loads(path.read_text())["cells"]
    return {cell: comparison["figures"] for cell, comparison in found.items()}


def table_rows(printed: str) -> dict[str, list[float]]:
    """Parse the numbers of a printed table, by the label in the first column."""
    rows = [line.split("│")[1:-1] for line in printed.splitlines() if line.startswith("│")]
    return {label.strip(): [float(cell.strip(" %")) for cell in row] for label, *row in rows}


async def test_eviction_benchmark_shows_a_scan_flushing_lru(capsys: pytest.CaptureFixture[str]) -> None:
    await replay.main(["--seeds", "1", "--hours", "0.5", "--cache-tokens", "80000"])
    rows = table_rows(capsys.readouterr().out)
    assert rows.keys() == {*replay.WORKLOADS, "geometric mean"}
    lru, *_, multi_queue = rows["beside a batch of documents"]
    assert 1 <= multi_queue < lru


async def test_table1_benchmark_gives_the_same_text_in_every_mode(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    await table1.main([*TINY, "--rows", "5", "--lanes", "2", "--lookahead", "3", "--out", str(tmp_path)])
    [figures] = cells(tmp_path / "table1.json").values()
    assert list(figures) == ["off", "blocking", "DSI", "streaming"]
    assert all(figure["same_text"] for figure in figures.values())
    assert "clean SI / DSI" in capsys.readouterr().out


async def test_table1_controls_accept_no_useless_draft_and_keep_the_text(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await table1.main([*TINY, "--controls", "useless,slow", "--lanes", "1", "--out", str(tmp_path)])
    found = cells(tmp_path / "table1.json")
    assert {name: list(figures) for name, figures in found.items()} == {
        name: ["off", "DSI", "streaming"] for name in ("useless", "slow")
    }
    assert all(figure["same_text"] for figures in found.values() for figure in figures.values())
    assert not any(figure["accepted_per_token"] for figure in found["useless"].values())
    assert "TPOT with a bad drafter" in capsys.readouterr().out


async def test_communication_benchmark_shows_fewer_traversals_with_blocks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    given = ["--prompts", "1", "--stages", "2", "--ratios", "5", "--rate", "1"]
    await communication.main([*TINY, "--tokens", "19", *given, "--out", str(tmp_path)])
    assert list(cells(tmp_path / "communication.json")) == ["N=2, t1 = 5 t0"]
    [traffic] = json.loads((tmp_path / "communication.json").read_text())["traffic"].values()
    assert traffic["plain_traversals"] == 1
    assert traffic["block_traversals"] < 0.3, "a drafter that is always right needs one for nine tokens"
    assert traffic["plain_network_ms"] > 3 * 10 > traffic["block_network_ms"]
    assert "N=2, t1 = 5 t0" in capsys.readouterr().out


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
async def test_memory_benchmark_finds_resident_memory_close_to_the_plan(capsys: pytest.CaptureFixture[str]) -> None:
    await memory.main(["--scale", "4"])
    rows = table_rows(capsys.readouterr().out)
    for span in ("first", "middle", "last"):
        planned, _, resident, _, allowed = rows[span]
        assert abs(resident - planned) < allowed
    assert rows["default"][-1] < 1 / 3
    assert rows["q8_0"][-1] < 1 / 5


async def test_batching_benchmark_gives_each_user_the_tokens_of_transformers(capsys: pytest.CaptureFixture[str]) -> None:
    target, drafter = (str(toy_model.DIRECTORIES[name]) for name in (toy_model.TARGET_NAME, toy_model.DRAFTER_NAME))
    await batching.main(["--model", target, "--drafter", drafter, "--nodes", "2", "--tokens", "12", "--turns", "1"])
    rows = [line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines() if line.startswith("│")]
    assert [int(users) for users, *_ in rows] == [1, 8]
    assert all(float(ours) > 0 and float(theirs) > 0 for _, ours, theirs, _ in rows)
