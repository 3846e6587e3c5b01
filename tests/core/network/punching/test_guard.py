"""The rules for dialling an address that someone else chose. Nothing here opens a socket."""

import random
from collections import Counter
from ipaddress import IPv4Address, ip_interface

import pytest

from dsd_core.network.punching import guard
from dsd_core.network.punching.guard import AttemptLimit, is_remote
from dsd_core.network.punching.history import FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS, PunchHistory
from tests.scale import count

pytestmark = pytest.mark.scaled("core")

OWN = [ip_interface(each) for each in ("192.168.1.2/24", "198.51.100.7/25", "203.0.113.9/32", "2001:db8:0:101::5/128")]
NEAR = {
    "loopback": ["127.0.0.1", "127.9.9.9", "::1"],
    "unspecified": ["0.0.0.0", "0.1.2.3", "::"],
    "private": ["10.0.0.1", "172.31.0.1", "192.168.77.1", "100.64.0.1", "fd00::1", "fec0::1"],
    "link-local": ["169.254.169.254", "fe80::1", "fe80::1%eth0", "2001:db8:9::1%eth0"],
    "not one host": ["224.0.0.251", "255.255.255.255", "240.0.0.1", "ff02::1"],
    "IPv4 in IPv6": ["::ffff:127.0.0.1", "::ffff:c0a8:101", "::10.0.0.1", "64:ff9b::10.0.0.1", "2002:a00:1::", "2001:0:1::1"],
    "local services": ["198.18.0.1", "192.0.0.2", "168.63.129.16"],
    "own": ["198.51.100.7", "203.0.113.9", "2001:db8:0:101::5"],
    "on-link": ["198.51.100.1", "198.51.100.127", "2001:db8:0:101::1", "2001:db8:0:1ff::1"],
    "no IP address": ["localhost", "router.example", "", "127.1", "2130706433", "0x7f.0.0.1", "010.0.0.1"],
}


@pytest.mark.parametrize("kind", NEAR)
def test_this_machine_and_its_networks_are_never_remote(kind):
    assert [host for host in NEAR[kind] if is_remote(host, OWN)] == []


@pytest.mark.parametrize("host", ["198.51.100.128", "203.0.113.10", "2001:db8:0:200::1"])
def test_the_neighbouring_public_networks_are_remote(host):
    assert is_remote(host, OWN)


def fail(limit, host, now):
    if may_begin := limit.begin(host, now):
        limit.end(host, now, was_answered=False)
    return may_begin


def test_a_silent_host_gets_four_attempts_and_then_three_a_minute():
    limit = AttemptLimit()
    times = [tick / 10 for tick in range(610) if fail(limit, "203.0.113.1", tick / 10)]
    assert times == pytest.approx([0, 0.1, 0.2, 0.3, 20, 40, 60], abs=0.11)


def test_attempts_in_progress_count_and_an_ipv6_network_is_one_host():
    limit = AttemptLimit()
    assert sum(limit.begin(f"2001:db8::{index + 1}", 0.0) for index in range(50)) == guard.HOST_FAILURES


def test_a_flood_of_false_addresses_leaves_a_working_peer_its_parallel_connections():
    limit = AttemptLimit()
    assert limit.begin("203.0.113.1", 0.0)
    limit.end("203.0.113.1", 0.0, was_answered=True)
    assert sum(fail(limit, f"198.51.100.{index}", 1.0) for index in range(200)) == guard.ALL_FAILURES
    assert all(limit.begin("203.0.113.1", 1.0) for _ in range(9))


@pytest.mark.parametrize("seed", range(count(20, 500)))
def test_no_order_of_attempts_exceeds_the_limits(seed):
    rng, limit, now, pending, attempts = random.Random(seed), AttemptLimit(), 0.0, [], Counter()
    hosts = [str(IPv4Address("203.0.113.0") + index) for index in range(rng.choice([1, 3, 100]))]
    for _ in range(500):
        now += rng.expovariate(rng.choice([1, 100]))
        if pending and rng.random() < 0.4:
            limit.end(pending.pop(rng.randrange(len(pending))), now, was_answered=False)
        elif limit.begin(host := rng.choice(hosts), now):
            pending.append(host)
            attempts[host] += 1
        assert max(attempts.values()) <= guard.HOST_FAILURES + now / guard.HOST_REFILL_SECONDS
        assert attempts.total() <= guard.ALL_FAILURES + now / guard.ALL_REFILL_SECONDS


def test_the_pause_between_failures_doubles_until_a_success():
    history, tried = PunchHistory(), []
    for now in range(2000):
        if history.is_due("peer", now):
            tried.append(now)
            for _ in range(8):
                history.note("peer", now, works=False)
    assert tried[:4] == [0, 5, 15, 35]
    assert tried[-1] - tried[-2] == MAX_RETRY_SECONDS
    assert not history.has_worked("peer")

    history.note("peer", 2000, works=True)
    assert history.has_worked("peer")
    history.note("peer", 2001, works=False)
    assert history.is_due("peer", 2001 + FIRST_RETRY_SECONDS)
