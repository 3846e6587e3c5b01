"""Smoke tests of the benchmarks at tiny sizes, with real processes, links, tables and files."""

import json
import re
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from benchmarks.acceptance import adaptive_recall, adaptive_speed
from benchmarks.drafts import drafters, record
from benchmarks.emulation.recorded import read_recording
from benchmarks.overhead import first_token, gateway, relay, tls
from benchmarks.papers import communication, law, table1
from benchmarks.serving import conversations, fairness, gguf, hybrid, memory, oversized, streams, structured, threads
from benchmarks.speculation import gpu_like, own_machines, real_pair
from dsd_client.bench.comparison import MODES
from dsd_core import embedded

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


@pytest.mark.usefixtures("smollm2")
async def test_oversized_benchmark_reports_every_request_form(capsys: pytest.CaptureFixture[str]) -> None:
    await oversized.main(["--repeats", "1", "--vocabularies", "byte-fallback"])
    rows = table_rows(capsys.readouterr().out)
    forms = ("one message", "4,000 messages", "100,000 messages", "raw prompt")
    assert list(rows) == [f"byte-fallback, {form}" for form in forms]
    assert all(figure > 0 for row in rows.values() for figure in row)


@pytest.mark.usefixtures("smollm2")
async def test_threads_benchmark_reports_idle_busy_and_recovered_phases(capsys: pytest.CaptureFixture[str]) -> None:
    await threads.main(["--repeats", "1", "--seconds", "0.5", "--settle", "0.5", "--recover", "0.5"])
    rows = table_rows(capsys.readouterr().out)
    assert list(rows) == ["idle", "beside a busy process", "after it has ended"]
    assert all(figure > 0 for row in rows.values() for figure in row)


async def test_gpu_like_benchmark_gives_the_same_text_in_every_mode(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    await gpu_like.main([*TINY, "--stages", "2", "--delays", "1", "--lookahead", "2", "--out", str(tmp_path)])
    found = cells(tmp_path / "gpu_like.json")
    assert list(found) == ["N=2 1 ms", "N=2 1 ms, p = 0", "N=2 1 ms, wrong"]
    for figures in found.values():
        assert list(figures) == [mode.name for mode in MODES]
        assert all(figure["same_text"] for figure in figures.values())
        assert figures["off"]["ms_per_token"] > 2 * 5.25 + 3 * 1
    assert found["N=2 1 ms, wrong"]["blocking"]["accepted_per_token"] == 0
    assert "N=2 1 ms, p = 0" in capsys.readouterr().out


async def test_real_pair_benchmark_gives_the_same_text_for_prompts_from_a_file(tmp_path: Path) -> None:
    prompts = tmp_path / "some.jsonl"
    prompts.write_text('{"question": "What is 2 + 3?"}\n{"prompt": "def add(a, b):"}\n')
    await real_pair.main([*TINY, "--file", str(prompts), "--stages", "1", "--delays", "0", "--out", str(tmp_path)])
    found = cells(tmp_path / "real_pair_some.json")
    assert list(found) == ["N=1 0 ms"]
    assert all(figure["same_text"] for figure in found["N=1 0 ms"].values())


async def test_own_machines_benchmark_gives_the_same_text_and_accepts_most_drafts(tmp_path: Path) -> None:
    await own_machines.main([*TINY, "--stages", "2", "--delays", "1", "--lookahead", "2", "--out", str(tmp_path)])
    [figures] = cells(tmp_path / "own_machines_examples.json").values()
    assert all(figure["same_text"] for figure in figures.values())
    # The number of drafts that streaming sends depends on timing; that of blocking is fixed.
    assert figures["blocking"]["acceptance"] > 0.5, "the stages choose what the target would, which the drafter was trained on"


async def test_own_machines_benchmark_replays_a_recording_with_each_drafter(tmp_path: Path) -> None:
    """The embedded target stands in for a larger model: its answers are recorded once and then replayed."""
    model, questions, answers = str(embedded.TARGET), tmp_path / "questions.jsonl", tmp_path / "answers.jsonl"
    questions.write_text('{"prompt": "What is 2 + 3?"}\n{"prompt": "Tell me of the sea."}\n')
    await record.main(["--file", str(questions), "--out", str(answers), "--model", model, "--tokens", "12", "--drafts", "1"])
    asked, other = read_recording(answers)
    assert asked.drafts
    assert not other.drafts
    replayed = ["--recording", str(answers), "--model", model, "--drafters", "recall,ngram", "--stages", "2", "--delays", "1"]
    await own_machines.main([*TINY, "--prompts", "1", *replayed, "--out", str(tmp_path / "out")])
    [report] = (tmp_path / "out").glob("*.json")
    found = cells(report)
    assert list(found) == ["N=2 1 ms, recall", "N=2 1 ms, ngram"]
    assert all(figure["same_text"] for figures in found.values() for figure in figures.values())


async def test_adaptive_recall_benchmark_differs_from_exact_only_with_a_tolerance(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model, questions, answers = str(embedded.TARGET), tmp_path / "questions.jsonl", tmp_path / "answers.jsonl"
    questions.write_text('{"prompt": "What is 2 + 3?"}\n')
    await record.main(["--file", str(questions), "--out", str(answers), "--model", model, "--tokens", "24"])
    given = ["--recordings", str(answers), "--model", model, "--delays", "10", "--tokens", "24"]
    await adaptive_recall.main([*given, "--tolerance", "1e-9"])
    exact, *without_tolerance = table_rows(capsys.readouterr().out)["answers, 10 ms"]
    assert without_tolerance == [exact, 1, 0, 0]
    await adaptive_recall.main([*given, "--tolerance", "20"])
    again, adaptive, speedup, relaxed_percent, nats = table_rows(capsys.readouterr().out)["answers, 10 ms"]
    assert again == exact, "virtual time is deterministic"
    assert speedup == pytest.approx(exact / adaptive, abs=0.02)
    assert adaptive != exact
    assert 0 < nats <= 20 * relaxed_percent / 100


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


async def test_adaptive_speed_benchmark_reports_exact_and_relaxed_modes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    given = [*TINY, "--prompts", "2", "--tokens", "40", "--stages", "2", "--delays", "2", "--lookahead", "3"]
    await adaptive_speed.main([*given, "--tolerances", "20", "--latency-factor", "1", "--out", str(tmp_path)])
    found = cells(tmp_path / "adaptive_speed.json")
    assert list(found) == ["2 ms, made-up word problems", "2 ms, wrong drafter"]
    exact = ["off", "blocking", "linear", "streaming"]
    for figures in found.values():
        assert list(figures) == [*exact, *(f"{mode}, 20 nats" for mode in exact[1:])]
        assert all(figures[mode]["same_text"] and figures[mode]["nats_per_token"] == 0 for mode in exact)
        assert all(figure["latency_factor"] == 1 for mode, figure in figures.items() if mode not in exact)
    right, wrong = found.values()
    assert any(figure["relaxed_per_token"] > 0 for figure in right.values())
    assert wrong["linear"]["accepted_per_token"] < 0.2 < right["linear"]["accepted_per_token"]
    quality = json.loads((tmp_path / "adaptive_speed.json").read_text())["quality"]
    assert quality["2 ms, made-up word problems"]["linear"]["loss"] == 0
    printed = capsys.readouterr().out
    assert "ms in the network" in printed.replace("\n", " ") or "network" in printed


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


async def test_tls_benchmark_reports_the_cost_of_tls_against_plaintext(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "Client", clients := Mock(wraps=tls.Client))
    await tls.main(["--tokens", "4", "--repeats", "1", "--stages", "1"])
    assert [call.kwargs["insecure_loopback"] for call in clients.call_args_list] == [False, True]
    printed = capsys.readouterr().out
    secure, plain = (table_rows(printed)[name][0] for name in (tls.SECURE, tls.PLAIN))
    [percent] = re.findall(r"TLS costs (-?[\d.]+)%", printed)
    rounding = 0.06 / secure + 0.06 / plain + 0.0006 * plain / secure
    assert 1 - float(percent) / 100 == pytest.approx(secure / plain, rel=rounding)


def test_gguf_is_compared_with_the_checkpoint_it_was_converted_from() -> None:
    assert gguf.original_checkpoint(f"{embedded.TARGET}:Q8_0") == str(embedded.TARGET)
    assert gguf.original_checkpoint("model.gguf") is None


async def test_hybrid_benchmark_reports_every_case(capsys: pytest.CaptureFixture[str]) -> None:
    await hybrid.main(["--layers", "12", "--width", "256", "--tokens", "4", "--repeats", "1", "--delay", "1", "--threads", "1"])
    cases = ["llama.cpp's loop", "off", "1 ms, off", "1 ms, right 7 in 10", "1 ms, always wrong"]
    assert list(table_rows(capsys.readouterr().out)) == cases


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
async def test_memory_benchmark_finds_resident_memory_close_to_the_plan(capsys: pytest.CaptureFixture[str]) -> None:
    await memory.main(["--scale", "4"])
    rows = table_rows(capsys.readouterr().out)
    for span in ("first", "middle", "last"):
        planned, _, resident, _, allowed = rows[span]
        assert abs(resident - planned) < allowed
    assert rows["default"][-1] < 1 / 3
    assert rows["q8_0"][-1] < 1 / 5


async def test_structured_benchmark_shows_that_forced_tokens_save_frames(capsys: pytest.CaptureFixture[str]) -> None:
    given = ["--stages", "1", "--delay", "1", "--repeats", "1", "--schemas", "classification"]
    await structured.main(["--model", str(embedded.TARGET), *given])
    [row] = [line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines() if "classification" in line]
    assert float(row[-1]) < 1, "what a schema forces takes no frames of its own"


async def test_drafters_benchmark_generates_equally_many_tokens_with_each_drafter(capsys: pytest.CaptureFixture[str]) -> None:
    await drafters.main(["--model", str(embedded.TARGET), "--stages", "1", "--delay", "1", "--prompts", "1", "--tokens", "8"])
    rows = [line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines() if line.startswith("│")]
    assert [row[0].strip() for row in rows] == ["recall", "ngram"]
    assert len({row[1] for row in rows}) == 1, "as many tokens, since both are exact"
    assert float(rows[1][-1]) == 1.0


async def test_first_token_benchmark_reports_one_node_beside_transformers(capsys: pytest.CaptureFixture[str]) -> None:
    await first_token.main(["--nodes", "1", "--words", "8", "--repeats", "1"])
    printed = capsys.readouterr().out
    assert "transformers" in printed
    assert re.search(r"^│ 1 +│ [\d.]+ +│ [\d.]+ +│ [\d.]+ +│$", printed, re.MULTILINE), "one node, and what it took"


@pytest.mark.skipif(sys.platform != "linux", reason="processor time is read from /proc")
async def test_gateway_benchmark_reports_the_cost_per_chunk(capsys: pytest.CaptureFixture[str]) -> None:
    await gateway.main(["--tokens", "4", "--repeats", "1"])
    printed = capsys.readouterr().out
    assert "OpenAI" in printed
    assert "for each further chunk" in printed


async def test_conversations_benchmark_reports_ttft_and_completed_requests(capsys: pytest.CaptureFixture[str]) -> None:
    given = ["--models", "dsd-embedded", "--parts", "turns", "crowd", "--repeats", "1", "--lengths", "100"]
    await conversations.main([*given, "--clients", "2", "--tokens", "4"])
    told = capsys.readouterr().err
    assert re.search(r"TTFT after 100 tokens: \d+ ms, open session \d+ ms", told)
    assert len(re.findall(r": 2 completed in", told)) == 2, "two peers, and two callers of a gateway"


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
