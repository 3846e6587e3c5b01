"""Smoke tests of the benchmarks at tiny sizes, with real processes, links, tables and files."""

import json
import sys
from pathlib import Path

import pytest

from benchmarks.drafts import drafters
from benchmarks.eviction import replay
from benchmarks.overhead import relay, row_coding, torch_paths
from benchmarks.papers import communication, law, table1
from benchmarks.serving import disk_prefixes, fairness, memory, prefill_passes, streams, visitors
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


async def test_relay_benchmark_reports_a_ratio_to_plain_copying_and_idle_memory(capsys: pytest.CaptureFixture[str]) -> None:
    await relay.main(["--calls", "20", "--megabytes", "20", "--repeats", "1", "--nodes", "12", "--idle", "0"])
    rows = table_rows(capsys.readouterr().out)
    assert rows["relay / plain copy"][0] > 0
    assert rows["added by 12 idle nodes, MB"][0] > 0


async def test_eviction_benchmark_shows_a_scan_flushing_lru(capsys: pytest.CaptureFixture[str]) -> None:
    await replay.main(["--seeds", "1", "--hours", "0.5", "--cache-tokens", "80000"])
    rows = table_rows(capsys.readouterr().out)
    assert rows.keys() == {*replay.WORKLOADS, "geometric mean"}
    lru, *_, multi_queue = rows["beside a batch of documents"]
    assert 1 <= multi_queue < lru


async def test_prefill_passes_benchmark_has_a_row_for_every_device(capsys: pytest.CaptureFixture[str]) -> None:
    await prefill_passes.main(["--tokens", "2000"])
    printed = capsys.readouterr().out
    assert all(device in printed for device in prefill_passes.DEVICES)


async def test_torch_paths_benchmark_has_a_row_for_every_optimisation(capsys: pytest.CaptureFixture[str]) -> None:
    await torch_paths.main(["--layers", "1", "--repeats", "1"])
    assert table_rows(capsys.readouterr().out).keys() == torch_paths.WITHOUT.keys()


async def test_law_benchmark_predicts_linear_and_streaming_modes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    await law.main([*TINY, "--kinds", "gpu", "--stages", "2", "--delays", "1", "--out", str(tmp_path)])
    assert list(cells(tmp_path / "law.json")) == ["gpu N=2 1 ms"]
    predictions = json.loads((tmp_path / "law.json").read_text())["predictions"]
    assert [prediction["mode"] for prediction in predictions] == ["linear", "streaming"]
    assert "simulated" in capsys.readouterr().out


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


async def test_drafters_benchmark_generates_equally_many_tokens_with_each_drafter(capsys: pytest.CaptureFixture[str]) -> None:
    await drafters.main(["--model", str(toy_model.TARGET), "--stages", "1", "--delay", "1", "--prompts", "1", "--tokens", "8"])
    rows = [line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines() if line.startswith("│")]
    assert [row[0].strip() for row in rows] == ["recall", "ngram"]
    assert len({row[1] for row in rows}) == 1, "as many tokens, since both are exact"
    assert float(rows[1][-1]) == 1.0


@pytest.mark.usefixtures("smollm2")
async def test_fairness_benchmark_reports_positive_figures_in_every_row(capsys: pytest.CaptureFixture[str]) -> None:
    await fairness.main(["--tokens", "100", "--repeats", "1", "--pause", "0.1"])
    rows = table_rows(capsys.readouterr().out)
    assert len(rows) == 7
    assert all(figure > 0 for row in rows.values() for figure in row)


async def test_streams_benchmark_reports_each_concurrency_level(capsys: pytest.CaptureFixture[str]) -> None:
    await streams.main(["--streams", "1,4", "--tokens", "8", "--repeats", "1", "--vocabulary", "1000"])
    rows = table_rows(capsys.readouterr().out)
    assert list(rows) == ["1", "4"]
    assert all(figure > 0 for row in rows.values() for figure in row)


async def test_visitors_benchmark_loads_the_page_for_every_visitor(capsys: pytest.CaptureFixture[str]) -> None:
    await visitors.main(["--model", f"{toy_model.TARGET_NAME}:Q8_0", "--tokens", "16", "--repeats", "1"])
    speeds, loads = capsys.readouterr().out.splitlines()
    assert float(speeds.rpartition("ratio ")[2]) > 0
    assert loads.startswith("500 page loads")


async def test_disk_prefixes_benchmark_finds_its_prompt_after_a_restart(capsys, monkeypatch) -> None:
    # The toy model prefills its whole context so fast that a new client would not ask the nodes first.
    monkeypatch.setattr("dsd_client.session.prefix_lookup.CACHE_LOOKUP_MIN_TOKENS", 256)
    sizes = ["--tokens", "400", "--steps", "2", "--repeats", "1", "--stream-tokens", "8", "--minute", "7"]
    await disk_prefixes.main(["--model", f"{toy_model.TARGET_NAME}:Q8_0", "--deterministic", *sizes])
    restart, stream, loop, kill, idle = capsys.readouterr().out.splitlines()
    assert float(kill.rpartition("ratio ")[2]) >= 0.8
    assert idle.startswith("idle: 0 bytes in 0 copies")
    assert restart.endswith("399 of 400 tokens cached; the same text")
    assert all(float(line.rpartition("ratio ")[2]) > 0 for line in (stream, loop))


async def test_row_coding_benchmark_reports_every_format(capsys: pytest.CaptureFixture[str]) -> None:
    await row_coding.main(["--width", "256", "--repeats", "1"])
    assert table_rows(capsys.readouterr().out)["rot4"][0] == 136
