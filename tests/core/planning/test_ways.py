"""Link latency, derived from peer records."""


from dsd_core.membership.ids import handle_of
from dsd_core.network.identity import Identity
from dsd_core.planning.routes.ways import advertised_round_trips
from tests.core.membership.conftest import record_of

ONE, OTHER, ELSEWHERE = Identity.ephemeral(), Identity.ephemeral(), Identity.ephemeral()


def test_advertised_round_trips_include_only_known_peers() -> None:
    said = {handle_of(OTHER.peer_id): 0.02, handle_of(ELSEWHERE.peer_id): 0.3}
    records = {"a": record_of(ONE, round_trips=said), "b": record_of(OTHER, round_trips={handle_of(ONE.peer_id): 0.03})}
    assert advertised_round_trips(records) == {("a", "b"): 0.02, ("b", "a"): 0.03}
