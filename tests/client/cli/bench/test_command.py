"""The requests, output and files of `bench`, with a client whose answers are scripted."""

import json
import sys
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from dsd_client.__main__ import cli
from dsd_client.cli.commands import bench
from dsd_client.processing.results import Stats
from dsd_client.processing.target_model import TargetModel
from dsd_client.processing.token_cache import TokenCache
from dsd_client.swarm.open_request import OpenRequest
from dsd_core.cli.settings import settable
from dsd_core.errors import DsdError, UsageError
from dsd_core.speculation.events import FinishReason
from dsd_engine.weights import toy_model
from tests.client.cli.bench.test_comparison import NO_STATS

pytestmark = pytest.mark.faults("commands")
SYSTEM, USER = {"role": "system", "content": "Be brief."}, {"role": "user", "content": "Where?"}


@pytest.fixture
def swarm(monkeypatch, tmp_path):
    """A swarm that answers every request with its `text`, and lists each prompt with its options in `asked`."""
    target = TargetModel.load(toy_model.TARGET_NAME)
    client = MagicMock(target=target, context_length=AsyncMock(return_value=512), has_draft_head=AsyncMock(return_value=False))
    client.__aenter__.return_value = client
    client.token_cache.return_value = TokenCache()

    @asynccontextmanager
    async def open_request(prompt, **options):
        swarm.asked.append((target.tokenizer.decode(prompt), options))
        tokens = list(swarm.text) or [""]
        own = {"new_tokens": len(tokens), "seed": options["sampling"].seed, "schedule": options.get("schedule", "rounds")}
        stats = Stats(**NO_STATS | own | {"relaxed_note": ""})
        result = SimpleNamespace(tokens=tokens, token_ids=[1], text=swarm.text, finish_reason=FinishReason.STOP, stats=stats)

        async def chunks():
            for token in tokens:
                yield SimpleNamespace(tokens=[token])

        yield OpenRequest(chunks(), SimpleNamespace(result=result))

    def run(*arguments, lines=("Where?",), lookahead=("--lookahead", "2")):
        (path := tmp_path / "prompts.jsonl").write_text("\n".join(map(json.dumps, lines)))
        given = ["--data-dir", str(tmp_path), "--prompts", str(path), *lookahead, "--max-new-tokens", "16"]
        cli.main(["bench", *arguments, *given], standalone_mode=False)

    client.open_request = open_request
    monkeypatch.setattr(bench, "SwarmClient", lambda _: client)
    swarm = SimpleNamespace(asked=[], text="In Paris.", run=run)
    return swarm


@pytest.mark.parametrize("what", ["modes", "adaptive", "papers"])
@pytest.mark.parametrize("line", ["Where?", {"messages": [USER]}, {"question": "Where?", "answer": "Paris"}], ids=str)
def test_prompts_go_through_the_chat_template(swarm, what, line):
    swarm.run(what, "--repeats", "1", lines=[line])
    assert all("Question: Where?\nAnswer:" in prompt and options["structure"] for prompt, options in swarm.asked)


@pytest.mark.parametrize("what", ["modes", "adaptive", "papers"])
def test_empty_answers_fail_the_benchmark_and_show_no_speed(swarm, what, capsys):
    swarm.text = ""
    with pytest.raises(DsdError, match="answers were empty"):
        swarm.run(what)
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if "EMPTY" in line]
    assert rows[0] == ["off", "plain", "-", "-", "-", "-", "0.0", "0", "EMPTY"]
    assert len(rows) >= 4


@pytest.mark.parametrize(("prompts", "said", "unsaid"), [(2, "too few runs", " to "), (3, " to ", "too few runs")])
def test_every_ratio_has_an_interval_or_says_that_there_were_too_few_runs(swarm, capsys, prompts, said, unsaid):
    swarm.run("adaptive", "--repeats", "3", "--tolerances", "3", lines=["Where?", "Why?", "Who?"][:prompts])
    rows = [line for line in capsys.readouterr().out.splitlines() if "3 nats" in line]
    assert len(rows) == 2 * 4
    assert all(said in row and unsaid not in row for row in rows)
    assert all(("pipelined trees" if "linear" in row else "rounds") in row for row in rows)


def test_each_run_is_saved_with_its_text_grade_seed_and_settings(swarm, capsys):
    lines = [{"messages": [SYSTEM, USER], "answer": "Paris"}, {"question": "Where?", "answer": "Rome"}, "Why?"]
    swarm.run("--modes", "plain,dsi,Taking Turns,off", "--repeats", "2", "--temperature", "0.5", "--json", lines=lines)
    report = json.loads(capsys.readouterr().out)
    cell, sampling = report["cells"][""], report["settings"]["sampling"]
    assert cell["prompts"] == lines
    assert {name: mode.get("schedule") for name, mode in cell["modes"].items()} == {
        "off": "plain", "DSI": "pipelined trees", "taking turns": "taking turns"
    }  # fmt: skip
    runs = [(run["repeat"], run["prompt"], run["is_correct"]) for run in cell["runs"] if run["mode"] == "DSI"]
    assert runs == [(repeat, *graded) for repeat in (0, 1) for graded in enumerate((True, False, None))]
    assert {(run["text"], run["seed"]) for run in cell["runs"]} == {("In Paris.", sampling["seed"])}
    assert (sampling["temperature"], report["quality"][""]["DSI"]["right"]) == (0.5, 0.5)


@pytest.mark.parametrize(
    ("arguments", "remedy"), [("--delay 5", "--model"), ("--delay 5 --join 127.0.0.1:1", "--join"), ("--nodes 3", "--delay")]
)
def test_an_emulated_swarm_needs_a_delay_and_a_model_and_joins_no_other(swarm, arguments, remedy):
    with pytest.raises(UsageError, match=remedy):
        swarm.run(*arguments.split())


def test_no_setting_makes_bench_start_a_swarm():
    assert "delay" not in settable(cli.commands["bench"])


@pytest.mark.parametrize(("prompts", "compared"), [(1, 1), (6, 3)])
def test_the_title_counts_the_compared_prompts_and_blocking_always_has_a_length(swarm, capsys, prompts, compared):
    swarm.run("--modes", "blocking", "--repeats", "1", "--json", lines=["Where?"] * prompts, lookahead=())
    report = json.loads(capsys.readouterr().out)
    assert report["title"].endswith(f"prompts: {compared}")
    assert report["cells"][""]["figures"]["blocking"]["lookahead"]


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("adaptive --tolerances 50,1", "tolerance"),
        ("--lanes 1000", "lanes"),
        ("--lanes 7 --nodes 3", "21 nodes"),
        ("--modes plain --rule operator:eq", "no mode speculates"),
    ],
)
def test_bad_options_are_refused_before_a_swarm_starts(swarm, monkeypatch, arguments, cause):
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(bench, "linked_swarm", lambda *_, **__: pytest.fail("a swarm has started"))
    with pytest.raises(UsageError, match=cause):
        swarm.run(*arguments.split(), "--delay", "5", "--model", toy_model.TARGET_NAME)


def test_the_drafter_is_warmed_up_whatever_the_order_of_the_modes(swarm):
    swarm.run("--modes", "streaming,plain", "--repeats", "1")
    assert [options["speculation"] for _, options in swarm.asked if options["caller"] == "warm-up"] == ["streaming"]


def test_the_papers_tables_use_one_source_of_drafts_and_bound_nothing_by_an_untimed_drafter(swarm, capsys):
    swarm.run("papers", "--repeats", "1")
    assert {options["head_drafts"] for _, options in swarm.asked} == {"off"}
    table = capsys.readouterr().out.partition("Table 1")[2]
    row = next(line for line in table.splitlines() if "pipelined trees" in line)
    _, drafter_ms, _, _, bound_ms, *_ = row.partition("pipelined trees")[2].split()
    assert drafter_ms == bound_ms == "-"
