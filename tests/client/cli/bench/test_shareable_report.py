"""`bench --report` on a scripted client in virtual time: the time limit, the pairing, and what the Markdown may hold."""

import asyncio
import os
import selectors
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest
from markdown_it import MarkdownIt

from dsd_client.__main__ import cli
from dsd_client.cli.bench import deep_turns, timed_run
from dsd_client.cli.bench.markdown_report import render, render_brief
from dsd_client.cli.bench.modes import MODES
from dsd_client.cli.bench.swarm_facts import CLIENT, MachineFacts, facts_of, public_drafter_name, public_model_name
from dsd_client.cli.bench.timed_run import PROMPTS, RunEnding, TimedRun
from dsd_client.cli.commands.bench_report import BUDGET_SECONDS, Countdown, _publish, write_new_file
from dsd_client.cli.commands.home_swarm import with_home_swarm
from dsd_client.processing.results import Stats
from dsd_client.swarm.open_request import OpenRequest
from dsd_client.swarm.peers.stage import Stage
from dsd_core.address import Address
from dsd_core.errors import PeerLost, UsageError
from dsd_core.local_state.home_files import LauncherState as LauncherState
from dsd_core.local_state.home_files import Setup
from dsd_core.membership.record import Capacity, Holding, MachineInfo, PeerRecord, Role, State
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.release import PROTOCOL_VERSION
from dsd_core.speculation.costs import CostCurve
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.system import data_dirs
from dsd_core.wire.profile import GraphCounts, PlainTimes
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.shape import ModelShape
from dsd_launcher.home import Home
from dsd_node.directory_lock import DirectoryLock

ROUTE = ("192.0.2.7:4100",)
ALL_MODES = [mode.name for mode in MODES]
STATS = Stats(**dict.fromkeys(Stats.__slots__, 0) | {"drafts": {}, "policy": {}, "drafter": "recall"})


class JumpingSelector(selectors.DefaultSelector):
    """Advances a clock instead of waiting."""

    now = 0.0

    def select(self, timeout=None):
        self.now += timeout
        return []


class ScriptedClient:
    """Commits `burst` tokens at a time. `script(mode, number of its request)` gives the TTFT and TPOT in seconds, or raises."""

    def __init__(self, script, burst=4, route=ROUTE, text="An answer."):
        self._text = text
        self._script, self._burst, self._route, self._callers = script, burst, route, []

    async def context_length(self):
        return 4096

    def peers_at(self, route):
        return ROUTE if route == ("127.0.0.1:4100",) else route

    @asynccontextmanager
    async def open_request(self, prompt, *, max_new_tokens, caller, **_):
        self._callers.append(caller)
        ttft, tpot = self._script(caller, self._callers.count(caller))
        stats = replace(STATS, new_tokens=max_new_tokens, seconds_to_first_token=ttft)

        async def chunks():
            await asyncio.sleep(ttft)
            yield SimpleNamespace(tokens=[0], route=self._route)
            for done in range(1, max_new_tokens, self._burst):
                count = min(self._burst, max_new_tokens - done)
                await asyncio.sleep(count * tpot)
                yield SimpleNamespace(tokens=[0] * count, route=self._route)

        result = SimpleNamespace(token_ids=[0] * max_new_tokens, stats=stats, text=self._text, finish_reason=None)
        yield OpenRequest(chunks(), SimpleNamespace(result=result))


@pytest.fixture
def measure(monkeypatch):
    """Run all prompts and modes on a script, and return the run and its duration."""

    async def prompt(client, text):
        return [1, 2, 3]

    def measure(script, tokens=33, count_graphs=None, *, is_prefill=False, **options):
        selector, client = JumpingSelector(), ScriptedClient(script, **options)
        run = TimedRun(list(PROMPTS), MODES, tokens, SamplingParams(), route=ROUTE, count_graphs=count_graphs)
        loop = asyncio.SelectorEventLoop(selector)
        loop.time = lambda: selector.now
        with suppress(asyncio.CancelledError), asyncio.Runner(loop_factory=lambda: loop) as runner:
            if is_prefill:
                runner.run(run.measure_prefill(client, BUDGET_SECONDS, lambda _: None))
            else:
                runner.run(run.measure(client, BUDGET_SECONDS, lambda _: None))
        return run, selector.now

    monkeypatch.setattr(timed_run, "_chat_prompt", prompt)
    return measure


def facts(machine=None, **described):
    """The facts of a one-stage swarm. Without arguments, the stage states nothing of itself and has no record."""
    peer, address = Identity.ephemeral().peer_id, Address.parse(ROUTE[0])
    holding = Holding("m", "00", "float32", range(4), 4, 32, 320, 512)
    record = machine and PeerRecord(
        peer, b"", 1, 60, PROTOCOL_VERSION, (address,), Role.TARGET, State.SERVING, holding, Capacity(1, 1), machine=machine
    )
    said = stage_pb2.DescribeResponse(end_layer=4, num_layers=4, dtype=stage_pb2.DATA_TYPE_FLOAT32, **described)
    target = SimpleNamespace(name="qwen3-8b", architecture="qwen35", shape=ModelShape("00", 4, 32, 320, 512))
    return facts_of(target, MachineFacts(CLIENT, stage_pb2.Platform()), [Stage(address, peer, None, said, 0.02, record)])


@pytest.mark.parametrize(
    ("backend", "is_named"),
    [("llama.cpp 0.6.0-dev (xllamacpp-2026.10.11549)", True), ("llama.cpp 1.0.0-dev (b12651, cpu)", False), ("", False)],
)
def test_a_stage_on_the_fallback_is_named_with_the_cost_to_its_model(measure, backend, is_named):
    run, _ = measure(lambda *_: (0.5, 0.1))
    report = render(facts(platform=stage_pb2.Platform(backend=backend)), run)
    assert ("fallback for llama.cpp 1.0: stage 1.** There, a hybrid computes its accepted tokens again" in report) == is_named


def test_a_complete_run_reports_and_plots_the_ttft_and_tpot_of_each_mode(measure):
    run, _ = measure(lambda mode, _: (0.5, 0.1 if mode == "off" else 0.025))
    report = render(facts(), run)
    assert run.ending is RunEnding.COMPLETE
    assert "incomplete" not in report
    assert "| off (no speculation) | 500 | 100.0 | 10.0 | - | - | - | yes |" in report
    assert "| streaming (the default) | 500 | 25.0 | 40.0 | 4.00 (4.00 to 4.00) | - | - | yes |" in report
    assert "bar [100.0, 25.0, 25.0, 25.0]" in report


def test_empty_answers_make_a_run_incomplete(measure):
    run, _ = measure(lambda *_: (0.5, 0.1), text="")
    assert run.empty_topics == list(PROMPTS)
    assert "Empty answers, which measure nothing: explain, code" in render_brief(run)


@pytest.mark.parametrize(("ttft", "tpot"), [(1, 0.5), (10, 2), (50, 1)])
def test_a_slow_swarm_gets_every_mode_measured_within_the_budget(measure, ttft, tpot):
    run, seconds = measure(lambda *_: (ttft, tpot), tokens=128)
    figures = run.compare(list(run.paired)).figures
    assert seconds <= BUDGET_SECONDS
    assert [figures[name].ms_per_token for name in ALL_MODES] == pytest.approx([1e3 * tpot] * len(MODES))
    report = render(facts(), run)
    assert "The time limit ended the run. Prompts left out: " in report
    assert "Completions shortened for all modes to save time: explain" in report


def test_a_swarm_that_never_answers_ends_at_the_budget_with_a_report(measure):
    run, seconds = measure(lambda *_: (3600, 1))
    assert seconds == BUDGET_SECONDS
    assert "No completion was measured." in render(facts(), run)


def test_all_modes_count_the_same_tokens_when_a_later_one_is_cut(measure):
    run, _ = measure(lambda mode, _: (0.1, 3 if mode == "streaming" else 0.1), burst=1)
    turn = run.paired["explain"]
    assert (turn["off"].tokens, turn["streaming"].tokens) == (33, 7)
    turn["off"].commits[7:] = [(1e6, count) for _, count in turn["off"].commits[7:]]
    assert run.compare(["explain"]).figures["off"].ms_per_token == pytest.approx(100)


def failing(error, when):
    def script(mode, number):
        if when(mode, number):
            raise error
        return 0.1, 0.01

    return script


def test_a_mode_that_fails_at_once_is_left_out_and_its_message_withheld(measure):
    run, _ = measure(failing(PeerLost(f"the stage at {ROUTE[0]} left"), lambda mode, _: mode == "blocking"))
    report = render(facts(), run)
    assert [list(turn) for turn in run.paired.values()] == [["off", "linear", "streaming"]] * len(PROMPTS)
    assert "Mode blocking failed with PeerLost." in report
    assert "192.0.2.7" not in report


@pytest.mark.parametrize(
    ("error", "note"), [(PeerLost("gone"), "A failure ended the run"), (asyncio.CancelledError(), "The run was interrupted")]
)
def test_a_run_that_ends_early_keeps_its_complete_turns(measure, error, note):
    run, _ = measure(failing(error, lambda mode, number: (mode, number) == ("linear", 3)))
    assert {topic: list(turn) for topic, turn in run.paired.items()} == {"explain": ALL_MODES, "code": ALL_MODES}
    assert f"{note}. Prompts left out: arithmetic, edit, story, JSON." in render(facts(), run)


@pytest.mark.parametrize(
    ("ttft", "line"),
    [(8, "A prefill of 2000 tokens took 8.00 s: 250 tokens/s."), (3600, "A prefill of 2000 tokens did not finish in 240 s.")],
)
def test_the_long_prompt_is_timed_within_the_budget(measure, ttft, line):
    run, seconds = measure(lambda *_: (ttft, 1), is_prefill=True)
    assert seconds <= BUDGET_SECONDS
    assert line in render(facts(), run)


def test_a_long_prompt_that_fails_is_reported_without_its_message(measure):
    run, _ = measure(failing(PeerLost(f"the stage at {ROUTE[0]} left"), lambda *_: True), is_prefill=True)
    report = render(facts(), run)
    assert "prefill failed with PeerLost." in report
    assert "192.0.2.7" not in report


@pytest.mark.parametrize(("step", "shown"), [((40, 10), "25%"), ((0, 0), "unknown"), ((-1, -1), "unknown"), ((1, 9), "100%")])
def test_graph_reuse_is_the_difference_of_the_counts_around_a_completion(measure, step, shown):
    readings = count()

    async def count_graphs():
        number = next(readings)
        return GraphCounts(1000 + number * step[0], 1000 + number * step[1])

    run, _ = measure(lambda *_: (0.5, 0.1), count_graphs=count_graphs)
    assert f"| off (no speculation) | 500 | 100.0 | 10.0 | - | - | - | yes | {shown} |" in render(facts(), run)


class CachingClient:
    """Prefills only the new tokens, ever more slowly with depth, and then decodes 20 tokens per second."""

    def __init__(self, context, tokens_per_second):
        self._context, self._speed, self._cached = context, tokens_per_second, 0

    async def context_length(self):
        return self._context

    @asynccontextmanager
    async def open_request(self, prompt, *, max_new_tokens, grammar, **_):
        assert grammar == "read"
        assert len(prompt) + max_new_tokens <= self._context
        ttft = (len(prompt) - self._cached) / self._speed * (1 + len(prompt) / 32_000)
        counts = {"prompt_tokens": len(prompt), "cached_tokens": self._cached, "new_tokens": max_new_tokens}
        stats = replace(STATS, **counts, seconds_to_first_token=ttft, seconds=ttft + (max_new_tokens - 1) / 20)
        self._cached = len(prompt)

        async def chunks():
            await asyncio.sleep(stats.seconds)
            yield None

        yield OpenRequest(chunks(), SimpleNamespace(result=SimpleNamespace(stats=stats)))


@pytest.mark.parametrize(
    ("context", "tokens_per_second", "depths"),
    [(131_072, 2000, range(31_900, 32_500)), (131_072, 100, range(6000, 10_000)), (8192, 2000, range(7000, 8192))],
)
def test_the_deep_turn_is_as_deep_as_time_and_context_allow(monkeypatch, context, tokens_per_second, depths):
    async def prepare_chat(client, request):
        messages, choice = request.messages, request.tools
        return SimpleNamespace(prompt=range(sum(len(m.content) for m in messages) // 4), grammar=choice.tools[0].function.name)

    async def inline(function):
        return function()

    monkeypatch.setattr(deep_turns, "prepare_chat", prepare_chat)
    monkeypatch.setattr(asyncio, "to_thread", inline)
    selector, run = JumpingSelector(), TimedRun([], MODES, 128, SamplingParams())
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(run.deep_turns.measure(CachingClient(context, tokens_per_second), 128, 120, lambda _: None))
    shallow, deep = run.deep_turns.timed
    assert selector.now < 120
    assert shallow.prompt_tokens < 1400
    assert deep.prompt_tokens in depths
    assert deep.prompt_tokens - deep.cached_tokens < 140
    assert f"| {deep.cached_tokens} | 128 | {1e3 * deep.seconds_to_first_token:.0f} | 50.0 |" in render(facts(), run)


def test_plain_llama_cpp_stands_below_the_last_stage():
    run, plain = TimedRun([], MODES, 8, SamplingParams()), PlainTimes(CostCurve(((1, 0.002), (4, 0.003))), 0.0025)
    report = render(replace(facts(), plain=plain), run)
    assert "| plain llama.cpp on stage 1 | 0:4 | 2.0 | 3.0 | skipped |" in report
    assert "its pass of 1 token takes 2.5 ms" in report
    assert "Plain llama.cpp was not timed" in render(facts(), run)


def test_a_change_of_pipeline_is_reported(measure):
    run, _ = measure(lambda *_: (0.1, 0.01), tokens=2, route=("192.0.2.8:4100",))
    assert "another pipeline" in render(facts(), run)


def test_another_address_of_the_same_node_is_no_change_of_pipeline(measure):
    run, _ = measure(lambda *_: (0.1, 0.01), tokens=2, route=("127.0.0.1:4100",))
    assert "another pipeline" not in render(facts(), run)


def test_what_a_stage_does_not_tell_is_unknown():
    report = render(facts(), TimedRun([], MODES, 8, SamplingParams()))
    assert "| stage 1 |" + " unknown |" * 6 + "\n" in report
    assert "| stage 1 | unknown | unknown |\n" in report
    assert "| stage 1 | 0:4 |" + " unknown |" * 5 + "\n" in report


def test_a_gpu_stage_is_described_without_its_name():
    platform = stage_pb2.Platform(dsd_version="0.3.0", system="Windows AMD64", cpu="Zen", threads=8, backend="b", device="cuda")
    machine = MachineInfo("attic-pc", "RTX 3090", 20 << 30)
    described = facts(machine, platform=platform, pass_rows=[1, 4], pass_micros=[900, 1200])
    report = render(described, TimedRun([], MODES, 8, SamplingParams()))
    assert "| stage 1 | `Windows AMD64` | `Zen` | 8 | `cuda` | `RTX 3090` | 20.0 GiB |" in report
    assert "| stage 1 | 0:4 | 0.9 | 1.2 | skipped |" in report
    assert "| client to stage 1 | 20.0 |" in report
    assert "attic" not in report


@pytest.mark.parametrize("text", ["a`<img src=x>`", "a | b \\", "\n# a\n```", "[a](b) **c** @d", "\x1b[2Ja\u202e", "a" * 9999])
def test_text_from_a_peer_adds_no_markup(text):
    def structure(text):
        platform = stage_pb2.Platform(dsd_version=text, system=text, cpu=text, backend=text, device=text)
        report = render(facts(MachineInfo(gpu=text), platform=platform), TimedRun([], MODES, 8, SamplingParams()))
        assert len(report) < 3000
        assert report.replace("\n", "").isprintable()
        tokens = MarkdownIt("js-default").parse(report)
        return [(token.type, [child.type for child in token.children or ()]) for token in tokens]

    assert structure(text) == structure("plain")


@pytest.mark.parametrize(
    ("name", "is_on_hub", "shown"),
    [
        ("qwen3-8b", False, "Qwen/Qwen3-8B-GGUF:Q4_K_M"),
        ("someone/tuned-GGUF:Q8_0@branch", True, "tuned-GGUF:Q8_0"),
        ("someone/model.gguf", False, "a local model"),
        ("existing/folder:Q8_0", True, "a local model"),
        ("model.gguf", True, "a local model"),
        ("/home/someone/model.gguf", True, "a local model"),
        ("C:\\Users\\someone\\model.gguf", True, "a local model"),
        ("C:/Users/someone/model.gguf", True, "a local model"),
        ("dsd-embedded:F16", False, "dsd-embedded (a toy model)"),
    ],
)
def test_a_model_is_named_without_a_path_or_a_personal_account(name, is_on_hub, shown, tmp_path, monkeypatch):
    (tmp_path / "existing" / "folder").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    assert public_model_name(name, is_on_hub=is_on_hub) == shown


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("Qwen/Qwen3-0.6B-GGUF:Q8_0 and ngram", "Qwen/Qwen3-0.6B-GGUF:Q8_0"),
        ("/home/someone/small.gguf and ngram", "a local model"),
        ("ngram: the peer at 192.0.2.7:4100 left", "n-gram lookup, as a fallback"),
        ("small at 192.0.2.7:4100", "a drafter node"),
        ("", "none"),
    ],
)
def test_a_drafter_is_named_without_a_path_or_an_address(name, shown):
    assert public_drafter_name(name) == shown


def test_an_earlier_report_is_kept_and_the_new_one_is_utf_8(tmp_path):
    paths = [write_new_file(text, tmp_path) for text in ("first", "Radeon™ 显卡")]
    assert [path.name for path in paths] == ["dsd-report.md", "dsd-report-2.md"]
    assert [path.read_bytes().decode() for path in paths] == ["first", "Radeon™ 显卡"]


def test_the_home_swarm_is_the_default_only_while_dsd_up_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(data_dirs, "default", lambda name: tmp_path / name)
    home, code = Home(), JoinCode.generate().encode()
    nothing = {"join": (), "data_dir": None, "model": None, "insecure_loopback": False}
    home.save_setup(Setup((code,), "qwen3-8b"))
    home.publish(LauncherState(listen="0.0.0.0:4101", pids={"node": os.getpid()}))
    assert with_home_swarm(nothing) == nothing
    with DirectoryLock(home.directory) as lock:
        lock.take()
        found = {"join": ("127.0.0.1:4101", code), "data_dir": home.client_dir, "model": "qwen3-8b"}
        assert with_home_swarm(nothing) == nothing | found
        assert with_home_swarm(nothing | {"join": ("attic",)})["data_dir"] is None
        LastSwarm(tmp_path / "client").keep(JoinToken(((Address("192.0.2.1", 4100), Identity.ephemeral().peer_id),)))
        assert with_home_swarm(nothing) == nothing
        assert with_home_swarm(nothing, before_last_swarm=True) == nothing | found


@pytest.mark.parametrize("words", ["adaptive", "--json", "--prompts x", "--repeats 3", "--lookahead 2", "--max-new-tokens 1"])
def test_an_option_that_conflicts_with_the_report_is_named_in_the_error(words):
    with pytest.raises(UsageError, match=words.split()[0]):
        cli.main(["bench", "--report", *words.split()], standalone_mode=False)


def test_the_countdown_runs_to_the_end_of_the_whole_run_without_being_told(monkeypatch):
    countdown, shown = Countdown(240.0), []
    countdown.say("prompt 1 of 6, off")
    for now in (10.0, 35.0, 250.0):
        monkeypatch.setattr("time.monotonic", lambda now=now: now)
        shown.append(countdown.__rich__().plain)
    assert shown == [f"{seconds} s left at most: prompt 1 of 6, off" for seconds in (230, 205, 0)]


def test_both_reports_show_the_schedule_and_its_prediction_beside_the_measured_time(measure, monkeypatch):
    chosen = {"schedule": "rounds", "schedule_reason": "it is fast", "predicted_tokens_per_second": 50.0}
    monkeypatch.setitem(globals(), "STATS", replace(STATS, **chosen))
    run, _ = measure(lambda mode, _: (0.5, 0.025))
    assert "streaming: rounds, because it is fast; 20.0 ms per token predicted, 25.0 measured" in render_brief(run)
    assert "| streaming | rounds | it is fast | 20.0 | 25.0 |" in render(facts(), run)


@pytest.mark.parametrize(("size", "words"), [(98_816, "98,816 tokens of the vocabulary"), (0, "the whole vocabulary")])
def test_both_reports_show_the_heads_step_and_its_range(measure, monkeypatch, size, words):
    assert "step of the draft head" not in render_brief(measure(lambda mode, _: (0.5, 0.025))[0])
    monkeypatch.setitem(globals(), "STATS", replace(STATS, policy={"head_step_seconds": 0.0021, "head_range": size}))
    run, _ = measure(lambda mode, _: (0.5, 0.025))
    for report in (render_brief(run), render(facts(), run)):
        assert f"A step of the draft head takes 2.1 ms for {words}." in report


def test_a_terminal_gets_the_speed_table_and_a_pipe_the_whole_report(measure, tmp_path, capsys, monkeypatch):
    run, _ = measure(lambda mode, _: (0.5, 0.1 if mode == "off" else 0.025))
    _publish("the whole report", render_brief(run), tmp_path)
    assert capsys.readouterr().out == "the whole report\n"
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    _publish("the whole report", render_brief(run), tmp_path)
    shown, note = capsys.readouterr()
    assert ("streaming" in shown, "4.00" in shown, "---" in shown, "whole" in shown) == (True, True, False, False)
    assert len(shown.splitlines()) < 16
    assert "dsd-report-2.md" in note
