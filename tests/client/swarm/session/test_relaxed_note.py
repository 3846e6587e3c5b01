"""An answer says what relaxed acceptance has done, and estimates the time that it has saved."""

import io
from dataclasses import replace
from itertools import accumulate

import pytest
from rich.console import Console

from dsd_client.cli.commands.generate import summary
from dsd_client.cli.terminal.screen import TerminalScreen
from dsd_client.gateway.protocol.events import Finished
from dsd_client.gateway.protocol.telemetry import telemetry
from dsd_client.processing.results import FinishReason, Result, Stats
from dsd_client.swarm.session.relaxation import relaxed_note
from dsd_core.speculation.acceptance.saving import seconds_saved
from dsd_core.speculation.events import Origin

ORIGINS = {"a": Origin.ACCEPTED, "x": Origin.RECOVERED, "r": Origin.RELAXED}
NOTHING = Stats(**dict.fromkeys(Stats.__slots__, 0) | {"activations": (), "seen_by": (), "relaxed_note": ""})
ADAPTIVE = replace(NOTHING, acceptance_mode="adaptive", latency_factor=1.0, accepted=30, rejections=10)


def saved(text, waits):
    """`waits` has the seconds after each kind of token, or after a position."""
    times = accumulate((waits.get(position, waits[kind]) for position, kind in enumerate(text[:-1])), initial=5.0)
    return seconds_saved([ORIGINS[kind] for kind in text], list(times))


def test_each_relaxed_token_saves_what_a_rejection_adds_to_the_wait():
    assert saved("aaxaraxaaxraxaa", {"a": 0.01, "r": 0.01, "x": 0.21}) == pytest.approx(0.4)


def test_a_failover_does_not_count_as_the_price_of_a_rejection():
    assert saved("xaraxaax" * 4, {"a": 0, "r": 0, "x": 0.2, 4: 30}) == pytest.approx(0.8)


@pytest.mark.parametrize("text", ["", "r", "ara", "axa"])
def test_nothing_is_saved_without_a_relaxed_token_or_a_wait(text):
    assert saved(text, {"a": 0, "r": 0, "x": 1}) == 0


@pytest.mark.parametrize(
    ("changes", "note"),
    [
        ({"relaxed": 12, "relaxed_seconds_saved": 1.14}, "12 tokens relaxed, about 1.1 s saved"),
        ({"relaxed": 1, "relaxed_seconds_saved": 0.01}, "1 token relaxed, under 0.1 s saved"),
        ({"accepted": 0, "rejections": 0}, "none relaxed: no drafts were sent"),
        ({"rejections": 0}, "none relaxed: every draft was right"),
        ({"acceptance_mode": "custom"}, "no wrong draft was sent, so the rule was not asked"),
        ({"acceptance_mode": "custom", "wasted": 10}, "the rule accepted no wrong draft"),
        ({}, "none relaxed: no wrong draft was a near miss in English prose"),
        ({"latency_factor": 0.25}, "short round trips cut the tolerance to 25%"),
    ],
)
def test_the_note_has_the_saving_or_the_reason(changes, note):
    assert relaxed_note(replace(ADAPTIVE, **changes), exact_because="", is_suspended=False).endswith(note)


def test_the_note_says_that_relaxing_is_suspended():
    assert "more round trips than it saved" in relaxed_note(ADAPTIVE, exact_because="", is_suspended=True)


def test_the_note_is_below_a_chats_answer_in_the_summary_and_in_a_response():
    note = "12 tokens relaxed, about 1.1 s saved"
    stats, console = replace(ADAPTIVE, relaxed=12, relaxed_note=note), Console(file=io.StringIO(), width=80, _environ={})
    TerminalScreen(console).answered(stats, 2)
    assert console.file.getvalue().splitlines()[-1] == note
    assert note in summary(stats)
    choices = [Finished(0, Result((), "", FinishReason.STOP, each), ()) for each in (ADAPTIVE, stats)]
    assert telemetry(choices)["relaxed_note"] == note
