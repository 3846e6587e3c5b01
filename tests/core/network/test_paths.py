from dsd_core.address import Address
from dsd_core.network.links.paths import PunchedAddress, parallel_paths, paths_of

OWN, FIRST, SECOND = PATHS = paths_of([Address("192.168.1.2", 4100)], [Address("a.example", 5100), Address("b.example", 5100)])


def test_parallel_connections_alternate_between_relays():
    assert parallel_paths(SECOND, PATHS, 3) == (SECOND, FIRST, SECOND)


def test_parallel_connections_share_a_direct_path():
    punched = PunchedAddress("127.0.0.1", 40000)
    assert parallel_paths(OWN, PATHS, 2) == (OWN, OWN)
    assert parallel_paths(punched, PATHS, 2) == (punched, punched)
