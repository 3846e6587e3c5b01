import heapq
from collections import Counter

import pytest

from dsd_core.errors import UsageError
from dsd_core.network.relaying.token_bucket import Bandwidth
from dsd_node.relay.limits import RelayConfig, parse_nodes

SECONDS = 20


def simulate(bandwidth, connections):
    """Run (caller, bytes per read, seconds between reads) in virtual time. Return bytes/s and longest pause per caller."""
    due, sent, longest = [(0.0, index) for index in range(len(connections))], Counter(), Counter()
    while due[0][0] < SECONDS:
        now, index = heapq.heappop(due)
        caller, nbytes, interval = connections[index]
        pause = bandwidth.spend(caller, nbytes, now)
        sent[caller] += nbytes / SECONDS
        longest[caller] = max(longest[caller], pause)
        heapq.heappush(due, (now + max(pause, interval), index))
    return sent, longest


def test_a_single_caller_gets_the_full_bandwidth_cap():
    sent, _ = simulate(Bandwidth(8), [("a", 10_000, 1e-4)])
    assert sent["a"] == pytest.approx(1e6, rel=0.02)


def test_a_caller_with_many_connections_takes_only_what_the_others_leave():
    sent, longest = simulate(Bandwidth(8), [("greedy", 10_000, 1e-4)] * 32 + [("busy", 10_000, 1e-4), ("light", 1000, 0.02)])
    assert sent.total() == pytest.approx(1e6, rel=0.05)
    assert sent["busy"] > 0.3e6
    assert longest["light"] == 0


def test_many_callers_stay_within_the_cap():
    sent, _ = simulate(Bandwidth(8), [(str(caller), 10_000, 0.01 * caller + 1e-4) for caller in range(200)])
    assert sent.total() == pytest.approx(1e6, rel=0.15)


def test_relay_options_are_parsed_and_invalid_ones_refused():
    assert (parse_nodes("off"), parse_nodes("12")) == (0, 12)
    for text in ("", "-1", "on", "1.5", "9" * 30):
        with pytest.raises(UsageError, match="--relay takes"):
            parse_nodes(text)
    for megabits in (0, -1, float("nan")):
        with pytest.raises(UsageError, match="--relay off"):
            RelayConfig(megabits=megabits)


@pytest.mark.parametrize(
    ("connection", "is_saturated"),
    [(("a", 10_000, 1e-4), True), (("a", 10_000, 0.0125), False), (("a", 1e6, 1.5), True), (("a", 1e6, 5), False)],
    ids=["all that it can get", "steady four fifths", "frequent bursts", "rare bursts"],
)
def test_only_sustained_traffic_at_the_cap_saturates_it(connection, is_saturated):
    simulate(bandwidth := Bandwidth(8), [connection])
    assert (bandwidth.saturated_at > 0) == is_saturated
