"""Comparing speculation modes: the order of the runs, the figures and the report."""

import json
from dataclasses import replace
from pathlib import Path
from random import Random
from string import ascii_letters
from typing import Any

import pytest

from dsd_client import SamplingParams
from dsd_client.cli.bench import comparison
from dsd_client.cli.bench.comparison import LOOKAHEADS, BenchPlan, Comparison, compare
from dsd_client.cli.bench.figures import TimedAnswer, figure_of
from dsd_client.cli.bench.modes import BLOCKING, MODES, OFF, Mode
from dsd_client.cli.bench.report import ComparisonReport
from dsd_client.processing.results import Stats
from dsd_core.errors import PeerLost, UsageError
from tests.client.conftest import Clients

NO_STATS: dict[str, Any] = dict.fromkeys(Stats.__slots__, 0) | {"drafts": {}, "policy": {}}


def answer(seconds: float, token_ids: tuple[int, ...], **stats: Any) -> TimedAnswer:
    """`seconds` for all tokens but the first."""
    given = Stats(**NO_STATS | {"new_tokens": len(token_ids), "activations": (), "seen_by": ()} | stats)
    return TimedAnswer(seconds, len(token_ids) - 1, token_ids, given)


def test_ms_per_token_is_weighted_by_tokens_over_all_repeats() -> None:
    mode = Mode("a", {})
    repeats = [
        [answer(0.1, (1, 2)), answer(0.3, (1, 2, 3, 4))],
        [answer(0.5, (1, 2)), answer(0.3, (1, 2, 3, 4))],
        [answer(9.0, (1, 2)), answer(0.3, (1, 2, 3, 4))],
    ]
    figure = figure_of(mode, repeats, [(1, 2), (1, 2, 3, 4)])
    assert figure.ms_per_token == pytest.approx(10_500 / 12)
    assert (figure.fastest_ms_per_token, figure.slowest_ms_per_token) == (pytest.approx(100), pytest.approx(2325))
    assert figure.same_text


def test_the_schedule_of_the_most_tokens_is_shown_with_the_predicted_and_the_measured_time() -> None:
    short = answer(0.1, (1, 2), schedule="plain", schedule_reason="of this", predicted_tokens_per_second=10.0)
    long = answer(0.3, (1, 2, 3, 4), schedule="rounds", schedule_reason="of that", predicted_tokens_per_second=20.0)
    figure = figure_of(Mode("a", {}), [[short, long]], [(1, 2), (1, 2, 3, 4)])
    table = ComparisonReport("name", "title", {"": Comparison({"a": figure})}).table()
    assert table.caption.plain.endswith("a: rounds, because of that; 62.5 ms per token predicted, 100.0 measured")
    assert list(table.columns[1].cells) == ["rounds, plain"]


def test_waste_and_acceptance_are_counted_over_all_answers() -> None:
    answers = [answer(1, (1, 2, 3, 4), accepted=3, rejections=1, wasted=6), answer(1, (1, 2, 3, 4), bonus=4, wasted=2)]
    figure = figure_of(OFF, [answers], [(1, 2, 3, 4)] * 2)
    assert (figure.acceptance, figure.accepted_per_token, figure.wasted_per_token) == (0.75, 3 / 8, 1.0)


@pytest.mark.parametrize(("text", "same"), [((1, 2, 3, 4), True), ((1, 2), True), ((1, 9), False)])
def test_outputs_are_compared_up_to_the_shorter_length(text: tuple[int, ...], same: bool) -> None:
    figure = figure_of(OFF, [[answer(1, (1, 2, 3))]], [text])
    table = ComparisonReport("name", "title", {"": Comparison({OFF.name: figure})}).table()
    assert (figure.same_text, "--deterministic" not in table.caption.plain) == (same, same)


@pytest.mark.parametrize(("answers", "prompts", "tokens"), [(3, 0, 0), (4, 1, 8), (11, 2, 16), (12, 3, 24), (23, 3, 24)])
async def test_completed_prompts_are_kept_when_a_peer_is_lost(
    answers: int, prompts: int, tokens: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full run has 24 completions: two repeats of four modes and three prompts."""
    left = iter(range(answers))

    async def answer_or_fail(*_: Any) -> TimedAnswer:
        if next(left, None) is None:
            raise PeerLost("the swarm is gone")
        return answer(0.1, (1, 2, 3, 4, 5, 6, 7, 8))

    monkeypatch.setattr(comparison, "_answer", answer_or_fail)
    found = Comparison()
    plan = BenchPlan(["one", "two", "three"], repeats=2, lookahead=3, sampling=SamplingParams())
    with pytest.raises(PeerLost):
        await compare(None, plan, into=found)  # type: ignore[arg-type]
    assert len(found.prompts) == prompts
    assert [figure.tokens for figure in found.figures.values()] == [tokens] * (4 if tokens else 0)


@pytest.mark.faults("benchmarks")
async def test_every_mode_runs_every_prompt_and_gives_the_same_text(clients: Clients) -> None:
    asked: list[str] = []
    plan = BenchPlan(["question: how", "the quick", "answer: fox"], max_new_tokens=12, plain_tokens=6, repeats=2, lookahead=3)
    found = await compare(await clients(), plan, asked.append)
    assert list(found.figures) == [mode.name for mode in MODES]
    assert all(figure.same_text for figure in found.figures.values())
    assert found.figures[OFF.name].tokens == 2 * 3 * 6
    assert found.figures[BLOCKING.name].tokens == 2 * 3 * 12
    assert found.figures[BLOCKING.name].lookahead == 3
    assert [line.rsplit(" ", 1)[1] for line in asked[: len(MODES)]] == [mode.name.rsplit(" ", 1)[-1] for mode in MODES]


@pytest.mark.faults("benchmarks")
async def test_sampled_output_is_the_same_in_every_mode(clients: Clients) -> None:
    plan = BenchPlan(["question: how"], max_new_tokens=12, repeats=2, sampling=SamplingParams(temperature=1.0))
    found = await compare(await clients(), plan)
    assert all(figure.same_text for figure in found.figures.values())


@pytest.mark.parametrize(("prompts", "tuning"), [("ab", "a"), ("abcd", "a"), ("abcdefgh", "aceg"), (ascii_letters, "acegikmo")])
async def test_the_lookahead_is_tuned_on_a_few_prompts_and_measured_on_the_rest(
    prompts: str, tuning: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """k = 4 is fastest; after 5 and 6, which are slower, the sweep ends."""
    runs: list[tuple[Any, int | None]] = []

    async def measured(client: object, prompt: Any, mode: Mode, plan: BenchPlan) -> TimedAnswer:
        k = mode.options.get("lookahead")
        runs.append((prompt, k))
        return answer(1 + abs((k or 0) - 4), (1, 2))

    monkeypatch.setattr(comparison, "_answer", measured)
    plan = BenchPlan(list(prompts), [OFF, BLOCKING], repeats=1, sampling=SamplingParams())
    found = await compare(None, plan)  # type: ignore[arg-type]
    assert list(found.sweep) == [k for k in LOOKAHEADS if k <= 6]
    assert found.figures[BLOCKING.name].lookahead == 4
    assert {prompt for prompt, _ in runs[: len(tuning) * len(found.sweep)]} == set(tuning)
    assert {prompt for prompt, _ in runs[len(tuning) * len(found.sweep) :]} == set(prompts) - set(tuning)


def test_repeats_do_not_make_the_luck_of_three_prompts_a_gain() -> None:
    """Speculation gains on some texts and loses on others, and nothing on average. A repeat has the same text."""
    rng, trials = Random(0), 100
    plain = answer(1.0, (1, 2))

    def claims_a_difference() -> bool:
        texts = [rng.gauss(1, 0.2) for _ in range(3)]
        repeats = [[replace(plain, seconds=seconds + rng.gauss(0, 0.02)) for seconds in texts] for _ in range(3)]
        ratio = Comparison(answers={"off": [[plain] * 3] * 3, "blocking": repeats}).speedup("blocking", "off")
        assert ratio is not None
        return not ratio.low <= 1 <= ratio.high

    assert sum(claims_a_difference() for _ in range(trials)) <= 0.1 * trials


# -- reports -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def report() -> ComparisonReport:
    found = Comparison(sweep={1: 30.0, 2: 20.0})
    answers = {"off": [[answer(0.4, (1, 2, 3))]], "blocking": [[answer(0.1, (1, 2, 3), accepted=2)]]}
    found.fill([OFF, Mode(BLOCKING.name, {"lookahead": 2})], ["a prompt"], answers)
    return ComparisonReport("trial", "A trial", {"N=1": found, "N=4": found}, {"rate": 0.7})


@pytest.mark.faults("benchmarks")
def test_a_report_is_written_as_json_and_as_a_plot(report: ComparisonReport, tmp_path: Path) -> None:
    report.write(tmp_path / "new")
    document = json.loads((tmp_path / "new" / "trial.json").read_text())
    assert document["rate"] == 0.7
    assert document["cells"]["N=4"]["figures"]["blocking"]["ms_per_token"] == pytest.approx(50)
    assert document["cells"]["N=4"]["sweep"] == {"1": 30.0, "2": 20.0}
    assert (tmp_path / "new" / "trial.png").read_bytes().startswith(b"\x89PNG")


def test_the_table_shows_each_modes_speedup_over_the_baselines(report: ComparisonReport) -> None:
    columns = [list(column.cells) for column in report.table().columns]
    assert columns[0] == ["[bold]N=1", "off", "blocking, k = 2", "[bold]N=4", "off", "blocking, k = 2"]
    assert columns[2][1:3] == ["200.0", "50.0"]
    assert (columns[3][1:3], columns[4][1:3]) == (["-", "4.00 (too few runs)"], ["0.25 (too few runs)", "-"])


def test_an_unwritable_report_directory_is_refused(report: ComparisonReport, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="cannot be written"):
        report.write(tmp_path / "file")


def test_a_mode_with_zero_decode_time_has_no_speedup() -> None:
    """A short completion can arrive whole with the first frame's verdicts."""
    found = Comparison()
    found.fill([OFF, BLOCKING], ["a prompt"], {"off": [[answer(0.4, (1, 2, 3))]], "blocking": [[answer(0.0, (1, 2, 3))]]})
    columns = [list(column.cells) for column in ComparisonReport("trial", "A trial", {"": found}).table().columns]
    assert columns[2:5] == [["200.0", "-"], ["-", "-"], ["-", "-"]]
