"""The ready message's client command and the `status` table, as seen from behind a real NAT."""

import shlex

from dsd_engine.weights.toy_model import HEAD_NAME
from tests.faults.nat.programs import wait_until


def test_a_relayed_nodes_command_works_elsewhere_and_status_shows_each_reachability(internet, programs):
    relay = programs.relay(internet.public_host())
    join = ("--join", relay.ready["join"], "--model", "dsd-embedded:F32")
    mapping_home = internet.home()
    mapping_home.offer_upnp()
    direct = programs.node(internet.public_host(), *join, "--layers", "0:2")
    assert direct.ready
    mapped = programs.node(mapping_home.host(), *join, "--layers", "2:4")
    assert mapped.ready
    relayed = programs.start(internet.home().host(), "dsd_node", "start", *join, "--layers", "4:8", "--draft-head", HEAD_NAME)
    wait_until(lambda: "try: dsd-client " in relayed.log or relayed.process.poll() is not None)
    assert relayed.process.poll() is None, relayed.log

    visitor = internet.home().host()
    arguments = shlex.split(relayed.log.partition("try: dsd-client ")[2].splitlines()[0])
    chat = programs.start(visitor, "dsd_client", *arguments, "--max-new-tokens", "8", user="visitor")
    print("hello", file=chat.process.stdin, flush=True)
    assert chat.next_line().strip(), chat.log

    status = programs.run(visitor, "dsd_client", "status", "--join", relay.ready["join"])
    print(status.stdout)
    assert status.returncode == 0, status.stderr
    assert max(map(len, status.stdout.splitlines())) <= 80
    words = " ".join(status.stdout.split())
    shown = (" direct, ", " port mapping, ", " relayed via 203.0.113.", "eagle3 draft head", "forwards to 1 node")
    assert [text for text in shown if text not in words] == []
    assert f"relay {relay.ready['address']}: " in words
