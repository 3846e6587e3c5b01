"""The arguments of errors, which programs construct and pickle."""

import pickle

import pytest

from dsd_core.errors import Code, ErrorText, NoPeers, ProcessFailed, PromptTooLong, Refused

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("arguments", [(), ("too long",), ("too long", 5000, 4096), (5000,)])
def test_prompt_too_long_takes_positional_arguments_like_any_exception(arguments):
    error = PromptTooLong(*arguments)
    assert (error.args, str(error), error.limit) == (arguments, str(Exception(*arguments)), None)


def test_prompt_too_long_keeps_its_keywords_through_a_pickle():
    error = pickle.loads(pickle.dumps(PromptTooLong("too long", prompt_tokens=5000, limit=4096)))
    assert (str(error), error.prompt_tokens, error.limit) == ("too long", 5000, 4096)


@pytest.mark.parametrize(("given", "expected"), [(15, 15), (0, 1), (-9, 1), (137, 1)])
def test_another_process_passes_on_only_the_exit_code_of_an_error(given, expected):
    assert ProcessFailed("it failed", given).exit_code == expected


@pytest.mark.parametrize(
    ("message", "cause", "remedies"),
    [
        ("no file a; b", "no file a; b", ()),
        ("it failed; run `a; b`", "it failed", ("run `a; b`",)),
        ("it failed; wait, or use bf16 or fp32", "it failed", ("wait", "use bf16 or fp32")),
        ("llama.cpp ended (a; b); try again", "llama.cpp ended (a; b)", ("try again",)),
    ],
)
def test_a_message_consists_of_a_cause_and_remedies(message, cause, remedies):
    for built in NoPeers(cause, *remedies), NoPeers(ErrorText(cause, *remedies)):
        error = pickle.loads(pickle.dumps(built))
        assert (str(error), error.args, error.cause, error.remedy) == (message, (message,), cause, ", or ".join(remedies))
        assert type(str(error)) is str


def test_a_cause_hides_a_join_code():
    assert NoPeers("AB12C-DE34F-GH56J-KL78MN is no host", "check it").cause == "(a join code) is no host"


def test_the_code_names_the_class_unless_it_names_a_case():
    waking = pickle.loads(pickle.dumps(Refused("any words", code=Code.WAKING)))
    assert (NoPeers().code, Refused().code, waking.code) == ("no_peers", "refused", "waking")
    assert (waking.is_loading, waking.is_waking, waking.is_relay, Refused().is_loading) == (True, True, False, False)
