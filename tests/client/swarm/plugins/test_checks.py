"""The checks of a plug-in's type, its results and its exceptions."""

import math
import sys
import traceback

import numpy as np
import pytest

from dsd_client import Client, Contexts, DraftedToken, PeerLost, PluginFailed, UsageError
from dsd_client.swarm.arguments import check_request
from dsd_client.swarm.plugins.checks import CheckedDrafter, CheckedRule, CheckedSignal

VOCABULARY = 10


class Returns:
    def __init__(self, guesses):
        self.guesses = guesses

    def guess(self, contexts, count):
        return self.guesses


def guessed(guesses, count=1):
    return CheckedDrafter(Returns(guesses), VOCABULARY).guess(Contexts.after(1, 2), count)


@pytest.mark.parametrize("value", [math.nan, math.inf, -0.1, 1.5, None, "0.5", [0.5]], ids=str)
def test_an_importance_outside_zero_to_one_is_refused_by_name(value):
    def my_signal(draft):
        return value

    with pytest.raises(PluginFailed, match=r"^the importance signal my_signal returned .*; it must return a number from 0"):
        CheckedSignal(my_signal)(None)


@pytest.mark.parametrize("value", [None, 1, math.nan, "yes"], ids=str)
def test_a_ruling_that_is_no_bool_is_refused(value):
    with pytest.raises(PluginFailed, match="must return True or False"):
        CheckedRule(lambda *_: value)(None, 0.0)


@pytest.mark.parametrize(
    ("guesses", "cause"),
    [
        (None, "None in place of a list"),
        ([], "0 lists for 1 contexts"),
        ([DraftedToken(1, 0.5)], "type DraftedToken in place of a list"),
        ([[3]], "3 as a draft"),
        ([[DraftedToken(VOCABULARY, 0.5)]], "10 as a token"),
        ([[DraftedToken(-1, 0.5)]], "-1 as a token"),
        ([[DraftedToken(1.0, 0.5)]], "1.0 as a token"),
        ([[DraftedToken("secret", 0.5)]], "type str as a token"),
        ([[DraftedToken(1, math.nan)]], "nan as a confidence"),
        ([[DraftedToken(1, 2.0)]], "2.0 as a confidence"),
    ],
)
def test_an_invalid_guess_is_refused_by_name(guesses, cause):
    with pytest.raises(PluginFailed, match=f"^the drafter Returns returned .*{cause};"):
        guessed(guesses)


def test_numpys_scalars_become_pythons_and_surplus_candidates_are_left_out():
    [[drafted]] = guessed([[DraftedToken(np.int64(3), np.float32(0.5)), DraftedToken(4, 0.1)]])
    assert (drafted, type(drafted.token), type(drafted.confidence)) == (DraftedToken(3, 0.5), int, float)
    assert CheckedRule(lambda *_: np.True_)(None, 0.0) is True
    assert CheckedSignal(lambda _: np.float32(0.25))(None) == 0.25


@pytest.mark.parametrize("raised", [ValueError("one\ntwo"), SystemExit(1), StopIteration(), PeerLost("gone")], ids=repr)
def test_any_exception_becomes_the_cause_of_a_lasting_error_of_one_line(raised):
    def my_rule(draft, importance):
        raise raised

    with pytest.raises(PluginFailed, match=r"^the acceptance rule my_rule raised [^\n]*$") as failed:
        CheckedRule(my_rule)(None, 0.0)
    assert failed.value.__cause__ is raised
    assert traceback.extract_tb(raised.__traceback__)[-1].name == "my_rule"
    assert not failed.value.is_temporary


async def an_async_rule(draft, importance):
    return True


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"acceptance": Returns([])}, "acceptance is of type Returns; it must be a string, or an AcceptanceRule"),
        ({"acceptance": Returns}, "acceptance is the class Returns; pass an instance"),
        ({"acceptance": an_async_rule}, "acceptance is async"),
        ({"acceptance": "custom"}, "there is no acceptance 'custom'"),
        ({"acceptance": "this:s"}, "there is no acceptance 'this:s'"),
        ({"importance": "this:s"}, "importance is of type str"),
        ({"record_drafts": "no"}, "record_drafts is of type str"),
    ],
)
def test_what_is_no_plugin_is_refused_before_connecting_and_no_name_is_imported(options, message):
    with pytest.raises(UsageError, match=message):
        check_request(1, (), options)
    assert "this" not in sys.modules


@pytest.mark.parametrize(("drafter", "message"), [(Returns, "pass an instance"), (len, "a Drafter with a method guess")])
def test_what_is_no_drafter_is_refused_by_the_constructor(drafter, message):
    with pytest.raises(UsageError, match=message):
        Client("127.0.0.1:1", drafter=drafter)
