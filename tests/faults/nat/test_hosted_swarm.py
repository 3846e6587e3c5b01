"""A host gains four volunteers, switches the model and excludes one, with real SmolLM2, while a user chats."""

import re
from contextlib import closing

from tests.faults.nat.guide import Guide, until_printed
from tests.faults.nat.programs import wait_until
from tests.faults.nat.test_volunteers import MEMORY_GIB, Chat, internet, printed_by, programs  # noqa: F401 - fixtures

HOST_GIB = "0.3"
"""It holds all of the first model, but not of the second."""
SECOND_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct:F16"
"""The cheapest other model: it has other weights and another manifest, but needs no further download."""
VOLUNTEERS = "attic", "cellar", "garage", "loft"


def test_a_chat_goes_on_while_volunteers_join_and_the_host_switches_and_excludes(smollm2, internet, programs):  # noqa: F811
    hosts = {"founder": internet.public_host()} | {name: internet.home().host() for name in (*VOLUNTEERS, "user")}
    stand_ins = {"0.2": HOST_GIB, "8": MEMORY_GIB, "HuggingFaceTB/SmolLM2-360M-Instruct:Q8_0": SECOND_MODEL}
    guide = Guide(programs, hosts, stand_ins)

    def serving():
        return {each["name"] for each in guide.shown().get("machines", ()) if each["state"] == "serving"}

    founder = guide.type("founder$ dsd-node start")
    until_printed(founder, r"^model: .* is ready")
    guide.type("founder$ dsd-client serve")
    words = "chat", "--join", hosts["founder"].ip, "--drafter", "none", "--temperature", "0", "--max-new-tokens", "10"
    volunteers = {}
    with closing(Chat(programs.start(hosts["user"], "dsd_client", *words, user="user"))) as chat:
        chat.goes_on()
        for name in VOLUNTEERS:
            volunteers[name] = guide.type("volunteer$ dsd-node start --join", "--name", name, on=name)
            until_printed(volunteers[name], r"^ready: ")
            assert volunteers[name].log.startswith("terms: this node downloads and serves whichever model")
            chat.goes_on()

        assert printed_by(guide.type("founder$ dsd use")).endswith(f"the swarm serves {SECOND_MODEL}\n")
        for node in (founder, *volunteers.values()):
            until_printed(node, rf"^ready: layers \d+:\d+ of {SECOND_MODEL}")
        chat.goes_on()
        wait_until(lambda: guide.shown()["model"] == SECOND_MODEL and serving() >= set(VOLUNTEERS))

        assert "the swarm has been told" in printed_by(guide.type("founder$ dsd revoke"))
        assert volunteers["attic"].process.wait(60) == 2
        assert "the host of this swarm has excluded this node" in volunteers["attic"].log
        wait_until(lambda: "attic" not in serving() and guide.shown()["is_ready"])
        chat.goes_on()
    assert chat.program.process.wait(30) == 0, chat.program.log
    print(f"{len(chat.answers)} answers, the slowest in {chat.longest_seconds:.1f} s", chat.program.log, sep="\n")
    assert [answer for answer in chat.answers if "Paris" not in answer] == []
    assert re.findall(r"^error.*", chat.program.log, re.MULTILINE) == []

    for command in ("dsd use smollm2", "dsd revoke loft"):
        assert guide.run("cellar", command).returncode == 2
    assert serving() >= {"cellar", "garage", "loft"}
    assert re.findall(r"Traceback|\[error", "".join(each.log for each in (founder, *volunteers.values()))) == []
