"""Every display of "drafts accepted" shows the same ratio."""

from rich.console import Console

from dsd_client.cli.bench.figures import figure_of
from dsd_client.cli.bench.modes import OFF
from dsd_client.cli.commands.generate import summary
from dsd_client.cli.terminal.screen import TerminalScreen
from dsd_client.gateway.protocol.events import Finished
from dsd_client.gateway.protocol.telemetry import telemetry
from dsd_client.processing.results import Result
from dsd_core.speculation.events import FinishReason
from tests.client.cli.bench.test_comparison import answer


def test_the_acceptance_rate_excludes_alternatives_and_discarded_drafts():
    timed = answer(1.0, tuple(range(100)), drafted=894, accepted=20, rejections=75, acceptance_mode="exact")
    stats, console = timed.stats, Console(record=True, width=120)
    TerminalScreen(console).answered(stats, 2)
    assert "21% of drafts accepted" in console.export_text()
    assert "20 of 95 drafts accepted" in summary(stats)
    on_page = telemetry([Finished(0, Result((), "", FinishReason.LENGTH, stats), ())])
    in_bench = figure_of(OFF, [[timed]], [timed.token_ids])
    assert stats.acceptance == on_page["acceptance"] == in_bench.acceptance == 20 / 95
    assert on_page["drafted"] == 894


def test_the_reason_for_an_idle_drafter_reaches_the_gateways_statistics():
    stats = answer(1.0, tuple(range(100)), drafter_note="only 5% of its drafts were right", acceptance_mode="exact").stats
    assert telemetry([Finished(0, Result((), "", FinishReason.LENGTH, stats), ())])["drafter_note"] == stats.drafter_note
