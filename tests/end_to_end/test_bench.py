"""`dsd-client bench` as a subprocess."""

import json
import re
from pathlib import Path

import pytest

from dsd_client.cli.bench.modes import MODES
from dsd_core.errors import PluginFailed
from tests.conftest import TinyModel
from tests.end_to_end.conftest import Commands

ROOT = Path(__file__).parents[2]
FAILING_RULE = """
from dsd_client import DraftedToken

def rule(draft, importance):
    return 1 / 0

class Counting:
    def guess(self, contexts, count):
        return [[DraftedToken(len(contexts.trunk) % 50, 0.9)] for _ in contexts.tails]
"""
QUICK = ["--max-new-tokens", "12", "--repeats", "1"]


@pytest.mark.faults("commands")
def test_bench_compares_every_mode_and_writes_a_report(
    commands: Commands, join: list[str], drafter: TinyModel, tmp_path: Path
) -> None:
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text('"question: how many"\n{"question": "the quick brown"}\n')
    given = [*join, "--drafter", str(drafter), "--prompts", str(prompts), *QUICK, "--temperature", "0.8"]
    found = commands.run("dsd-client", "bench", *given, "--out", str(tmp_path / "out"))
    assert found.code == 0, found.err
    lines = [line for line in found.out.splitlines() if "yes" in line]
    assert len(lines) == len(MODES)
    assert all(mode.name in line for mode, line in zip(MODES, lines, strict=True))
    assert {path.name for path in (tmp_path / "out").iterdir()} == {"bench.json", "bench.png"}


@pytest.mark.faults("commands")
def test_bench_json_has_the_figures_of_every_mode(commands: Commands, join: list[str]) -> None:
    found = commands.run("dsd-client", "bench", *join, *QUICK, "--limit", "1", "--lookahead", "2", "--json")
    assert found.code == 0, found.err
    figures = json.loads(found.out)["cells"][""]["figures"]
    assert [(mode.name, figures[mode.name]["tokens"]) for mode in MODES] == [(mode.name, 12) for mode in MODES]
    assert figures["blocking"]["lookahead"] == 2


@pytest.mark.faults("commands")
def test_bench_adaptive_reports_speed_and_quality_against_the_exact_modes(
    commands: Commands, join: list[str], drafter: TinyModel, tmp_path: Path
) -> None:
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text('{"question": "how many shells", "answer": "#### 7"}\n')
    given = [*join, "--drafter", str(drafter), "--prompts", str(prompts), "--max-new-tokens", "24", "--repeats", "1"]
    given += ["--tolerances", "0,20", "--latency-factor", "1", "--out", str(tmp_path / "out"), "--json"]
    found = commands.run("dsd-client", "bench", "adaptive", *given)
    assert found.code == 0, found.err
    report = json.loads(found.out)
    figures, quality = report["cells"][""]["figures"], report["quality"][""]
    relaxed = [f"{mode}, {nats} nats" for mode in ("linear", "streaming") for nats in (0, 20)]
    rivals = [f"linear, {rule} {nats} nats" for rule in ("late", "fixed") for nats in (0, 20)]
    assert list(figures) == ["off", "linear", "streaming", *relaxed, *rivals]
    assert all(figures[mode]["same_text"] for mode in ("off", "linear", "streaming", relaxed[0], relaxed[2]))
    assert quality[relaxed[0]]["unchanged"] == 1
    assert quality[relaxed[1]] | {"times_faster": 1, "unchanged": 1} == {
        "times_faster": 1, "unchanged": 1, "right": 0, "loss": 0, "loss_bound": pytest.approx(0.95, abs=0.03)
    }  # fmt: skip
    assert {path.name for path in (tmp_path / "out").iterdir()} == {"adaptive.json", "adaptive.png"}


@pytest.mark.faults("commands")
def test_a_prompt_that_is_too_long_is_left_out(commands: Commands, join: list[str], tmp_path: Path) -> None:
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text(json.dumps("x" * 600) + '\n"question: how many"\n')
    found = commands.run("dsd-client", "bench", *join, *QUICK, "--lookahead", "2", "--prompts", str(prompts), "--json")
    assert found.code == 0, found.err
    assert "1 of 2 prompts are too long" in found.err
    assert json.loads(found.out)["cells"][""]["figures"]["off"]["tokens"] == 12


@pytest.mark.faults("commands")
def test_an_unwritable_output_directory_is_refused_before_connecting(commands: Commands, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    found = commands.run("dsd-client", "bench", "--join", "127.0.0.1:1", "--out", str(tmp_path / "file" / "out"))
    assert "cannot be written to" in found.assert_failed(2)


@pytest.mark.faults("commands")
def test_bench_papers_starts_a_delayed_swarm_and_fills_both_papers_tables(commands: Commands, tmp_path: Path) -> None:
    given = ["--model", "dsd-embedded", "--delay", "20", "--limit", "3", "--lookahead", "3", "--tolerances", "2", *QUICK]
    given += ["--modes", "idle-drafting,taking-turns,pipelined-trees", "--out", str(tmp_path / "out")]
    found = commands.run("dsd-client", "bench", "papers", *given)
    assert found.code == 0, found.err
    assert "warning" not in found.err
    assert all(title in found.out for title in ("DSI (arXiv 2405.14105)", "DSD (arXiv 2511.11733)", "Communication per token"))
    report = json.loads((tmp_path / "out" / "papers.json").read_text())
    figures = report["cells"]["20 ms, emulated"]["figures"]
    forced = {name: [name] for name in ("idle drafting", "taking turns", "pipelined trees")}
    assert {name: figure["schedules"] for name, figure in figures.items()} == forced | {
        "off": ["plain"], "blocking": ["rounds"], "DSI": ["pipelined trees"], "blocking, 2 nats": ["rounds"]
    }  # fmt: skip
    assert figures["off"]["network_ms_per_token"] > 3 * 20, "a token crosses three links"
    assert figures["DSI"]["accepted_per_token"] > 0
    assert report["dsi"]["20 ms, emulated"]["clean"]["interval"]


@pytest.mark.faults("commands")
def test_the_manuals_command_compares_the_examples_rule_with_intervals(commands: Commands, monkeypatch) -> None:
    """The embedded model stands in for the adapter, and the example's drafter for the draft model."""
    monkeypatch.chdir(ROOT)
    [line] = re.findall(r"^\$ dsd bench (.*)$", (ROOT / "docs/RESEARCH.md").read_text(), re.MULTILINE)
    given = line.replace("--drafter smollm2", "--own-drafter examples.plugins:Bigrams").split()
    given += ["--model", "dsd-embedded", "--limit", "3", "--repeats", "1", "--lookahead", "2", "--max-new-tokens", "6"]
    found = commands.run("dsd-launcher", "bench", *given, "--json")
    assert found.code == 0, found.err
    cell = json.loads(found.out)["cells"]["50 ms, emulated"]
    with_rule = [f"{mode}, examples.plugins:top_three" for mode in ("blocking", "streaming")]
    assert list(cell["figures"]) == ["off", "blocking", "streaming", *with_rule]
    assert all(ratio["interval"] for ratios in cell["speedups"].values() for ratio in ratios.values())
    sources = {(run["drafter"], run["acceptance_mode"]) for run in cell["runs"] if run["mode"] in with_rule}
    assert sources == {("Bigrams", "custom")}


@pytest.mark.faults("commands")
def test_a_rule_that_raises_ends_bench_with_its_traceback(commands: Commands, join: list[str], tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ideas.py").write_text(FAILING_RULE)
    given = ["--modes", "blocking", "--lookahead", "2", "--rule", "ideas:rule", "--own-drafter", "ideas:Counting"]
    found = commands.run("dsd-client", "bench", *join, *given, "--limit", "1", "--max-new-tokens", "64", "--repeats", "1")
    assert found.code == PluginFailed.exit_code, found.err
    assert 'ideas.py", line 5, in rule' in found.err


@pytest.mark.faults("commands")
def test_a_missing_prompt_file_is_refused(commands: Commands, join: list[str], tmp_path: Path) -> None:
    found = commands.run("dsd-client", "bench", *join, "--prompts", str(tmp_path / "none"))
    assert "none cannot be read" in found.assert_failed(2)
