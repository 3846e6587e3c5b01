"""Which failures of a peer that shares weights are worth a warning."""

import pytest

from dsd_core.errors import PeerLost, ProtocolError
from dsd_core.network.identity import Identity
from dsd_engine.weights.sharing.source import Source
from tests.core.membership.conftest import record_of


@pytest.mark.parametrize(("error", "lan_only", "count"), [(PeerLost, True, 0), (PeerLost, False, 1), (ProtocolError, True, 1)])
def test_only_a_lan_address_fails_silently(caplog, error, lan_only, count):
    source = Source(record_of(Identity.ephemeral()), None, bool)
    source.note_failure(error("it failed"), lan_only=lan_only)
    assert (len(caplog.records), source.is_working_on_lan) == (count, False)
