"""Links turn bad for a while, or break."""

from contextlib import ExitStack

from tests.faults.week.steps.step import step
from tests.faults.week.steps.talking import chat, gateways

SLOW = ("tbf", "rate", "2mbit", "burst", "16kb", "latency", "200ms")
LOSSY = """table inet loss {
    chain input { type filter hook input priority filter; iifname "wan" numgen random mod 100 < 3 drop; }
}"""


@step(weight=1.5, choices=gateways)
def bad_links(household, random, pc):
    """Every machine sends 2 Mbit/s and loses 3 % of its packets, and somebody chats meanwhile."""
    with ExitStack() as repairs:
        for host in (each.host for each in household.pcs):
            host.run("tc", "qdisc", "add", "dev", "wan", "root", *SLOW)
            repairs.callback(host.run, "tc", "qdisc", "delete", "dev", "wan", "root")
            host.run("nft", LOSSY)
            repairs.callback(host.run, "nft", "delete table inet loss")
        for _ in range(2):
            chat(household, random, pc)


@step(weight=1.5, choices=lambda household: [(pc,) for pc in household.running if household.can_answer])
def lose_worker_link(household, random, pc):
    """A machine loses its workers' connections, and no packet tells the other end."""
    pc.host.filter("tcp sport 4110 drop; tcp dport 4110 drop")
    pc.host.run("ss", "-K", "( sport = :4110 or dport = :4110 )")
    pc.host.run("nft", "delete table inet faults")
