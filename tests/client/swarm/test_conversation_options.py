"""The table of conversation options: validation, command defaults and exported names."""

import pytest

from dsd_client.__main__ import cli
from dsd_client.swarm.conversation_options import OPTIONS, complete
from dsd_core.errors import UsageError


@pytest.mark.parametrize("name", [name for name, option in OPTIONS.items() if option.limits])
def test_option_limits_are_inclusive_and_enforced(name: str) -> None:
    least, most = OPTIONS[name].limits or (0, 0)
    for value in (least, most):
        assert complete({name: value})[name] == value  # type: ignore[literal-required, misc]
    for value in (least - 1, most + 1):
        with pytest.raises(UsageError, match=f"{name} is {value}; it must be between {least} and {most}"):
            complete({name: value})  # type: ignore[misc]


@pytest.mark.parametrize("command", ["generate", "chat", "serve", "bench"])
def test_commands_have_the_same_defaults_as_the_sdk(command: str) -> None:
    with cli.commands[command].make_context(command, []) as context:
        offered = {name: value for name, value in context.params.items() if name in OPTIONS}
    assert {"lookahead", "lanes", "standby", "drift_budget"} <= offered.keys()
    assert offered == {name: OPTIONS[name].default for name in offered}
