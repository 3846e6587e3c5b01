"""The speed of decoding leaves out the prefill, in the statistics, the `dsd` object and the terminal."""

import io
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from rich.console import Console

from dsd_client.cli.commands.generate import summary
from dsd_client.cli.terminal import screen
from dsd_client.gateway.protocol.events import Finished
from dsd_client.gateway.protocol.telemetry import telemetry
from dsd_client.processing.results import Chunk, FinishReason, Result, Stats
from dsd_client.swarm.session.output_stream import _RequestMeter
from dsd_core.speculation.events import Origin

TOKEN = SimpleNamespace(origin=Origin.BONUS)
NOTHING = Stats(**dict.fromkeys(Stats.__slots__, 0) | {"acceptance_mode": "exact", "activations": (), "seen_by": ()})
STATS = replace(NOTHING, new_tokens=101, seconds=20.0, seconds_to_first_token=18.0, tokens_per_second=5.05)
STATS = replace(STATS, decode_tokens_per_second=50.0)


@pytest.mark.parametrize(
    ("commits", "decoding"),
    [({18: 1, 19: 40, 20: 60}, 50), ({18: 5, 20: 96}, 48), ({20: 101}, 0)],
    ids=["one first token", "drafts with the first token", "all at once"],
)
async def test_only_the_speed_of_decoding_leaves_out_the_prefill(commits, decoding):
    conversation = MagicMock()
    conversation.session.counts.since().frames = 1
    conversation.session.counts.since().main_choice.return_value = None
    meter = _RequestMeter(conversation, started=0.0)
    meter._now = iter(commits).__next__
    for tokens in commits.values():
        meter.commit(tokens)
    relaxed = "acceptance_mode acceptance_note relaxed drift_nats drift_max_nats drift_budget tolerance latency_factor"
    stats = meter.stats(MagicMock(), [TOKEN] * 101, dict.fromkeys(relaxed.split()))
    assert (stats.tokens_per_second, stats.decode_tokens_per_second) == (5.05, decoding)


def test_a_response_has_the_mean_speed_of_its_completions():
    choices = [replace(STATS, decode_tokens_per_second=speed) for speed in (50.0, 30.0, 0.0)]
    found = telemetry([Finished(0, Result((), "", FinishReason.STOP, stats), ()) for stats in choices])
    assert (found["tokens_per_second"], found["decode_tokens_per_second"]) == (303 / 20, 40)


def test_the_chat_shows_the_speed_of_decoding_while_it_answers_and_afterwards(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(screen, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    console = Console(file=io.StringIO(), width=80, _environ={})
    terminal, running = screen.TerminalScreen(console), []
    with terminal.answering() as show:
        for clock.now, tokens in ((18.0, 1), (18.1, 24), (20.0, 76)):
            show(Chunk((TOKEN,) * tokens, ()), [])
            running.append(terminal._answer._status(2).plain)
    terminal.answered(STATS, 2)
    assert running == ["1 tokens · 2 peers", "25 tokens · 2 peers", "101 tokens · 50.0 tokens/s · 2 peers"]
    assert console.file.getvalue().splitlines()[-1] == running[-1]
    assert "TTFT 18000 ms, then 50.0 tokens/s" in summary(STATS)
