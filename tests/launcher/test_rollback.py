"""Which failures make `dsd up` forget the options that it was given, with scripted children."""

import pytest

from dsd_core.errors import ProcessFailed, Refused, UsageError
from dsd_core.network.access.invitation import Invitation
from dsd_core.network.identity import Identity
from dsd_core.network.joining.join_token import JoinToken
from dsd_launcher import supervisor
from dsd_launcher.child import Exit
from dsd_launcher.home import Home
from dsd_launcher.programs import GATEWAY, NODE
from dsd_launcher.saved_setup import updated
from dsd_launcher.up import Presentation, up

OPTIONS = {"trust": "west", "prefix-cache-disk": "0"}


@pytest.mark.parametrize(
    ("may_serve", "failing", "events", "error", "kept"),
    [
        (True, NODE, [{"event": "expelled"}], UsageError, OPTIONS),
        (False, GATEWAY, [], Refused, OPTIONS),
        (True, NODE, [], UsageError, {}),
    ],
    ids=["a revoked member", "a revoked guest", "a node that cannot start"],
)
def test_options_outlast_a_revocation_but_not_a_failed_start(tmp_path, monkeypatch, may_serve, failing, events, error, kept):
    async def run_child(program, stop, on_event, on_log):
        if program.name != failing:
            await stop.wait()
        for event in events:
            on_event(event)
        return Exit(error.exit_code, "it has ended")

    monkeypatch.setattr(supervisor, "run_child", run_child)
    west, invitation = Home(tmp_path), Invitation.issue(Identity.ephemeral(), b"p" * 16, "west", may_serve=may_serve)
    code = JoinToken((), b"swarm", b"s" * 32, invitation).encode()

    with pytest.raises(ExceptionGroup) as raised:
        up(west, lambda saved: updated(saved, None, (code,), OPTIONS, new=False), Presentation(False, True, False))
    assert raised.group_contains(ProcessFailed, match="it has ended")
    assert west.read_setup().options == kept
