"""The arguments of errors, which programs construct and pickle."""

import pickle

import pytest

from dsd_core.errors import ProcessFailed, PromptTooLong

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("arguments", [(), ("too long",), ("too long", 5000, 4096), (5000,)])
def test_prompt_too_long_takes_positional_arguments_like_any_exception(arguments):
    error = PromptTooLong(*arguments)
    assert (error.args, str(error), error.limit) == (arguments, str(Exception(*arguments)), None)


def test_prompt_too_long_keeps_its_keywords_through_a_pickle():
    error = pickle.loads(pickle.dumps(PromptTooLong(message="too long", prompt_tokens=5000, limit=4096)))
    assert (str(error), error.prompt_tokens, error.limit) == ("too long", 5000, 4096)


@pytest.mark.parametrize(("given", "expected"), [(15, 15), (0, 1), (-9, 1), (137, 1)])
def test_another_process_passes_on_only_the_exit_code_of_an_error(given, expected):
    assert ProcessFailed("it failed", given).exit_code == expected
