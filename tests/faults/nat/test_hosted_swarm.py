"""A host gains four volunteers, switches the model and excludes one, while a user chats."""

import re
from contextlib import closing
from typing import NamedTuple

import pytest

from tests.faults.home import machines
from tests.faults.nat.guide import Guide, until_printed
from tests.faults.nat.programs import SECONDS, wait_until
from tests.faults.nat.test_volunteers import MEMORY_GIB, Chat, internet, printed_by, programs  # noqa: F401 - fixtures


class Models(NamedTuple):
    """The host holds all of the first model, but needs a volunteer for the second."""

    first: str
    second: str
    host_gib: str
    volunteer_gib: str
    options: tuple[str, ...]
    in_every_answer: str


TOY = Models("dsd-embedded-drafter:F16", machines.MODEL, machines.MEMORY_GIB, machines.MEMORY_GIB, ("--sessions", "4"), "")
REAL = Models("smollm2", "HuggingFaceTB/SmolLM2-135M-Instruct:F16", "0.3", MEMORY_GIB, (), "Paris")
"""The second is the cheapest other model: it has other weights, but needs no further download."""
VOLUNTEERS = "attic", "cellar", "garage", "loft"


@pytest.mark.parametrize("models", [TOY, REAL], ids=["toy", "real"])
def test_a_chat_goes_on_while_volunteers_join_and_the_host_switches_and_excludes(models, smollm2, internet, programs):  # noqa: F811
    hosts = {"founder": internet.public_host()} | {name: internet.home().host() for name in (*VOLUNTEERS, "user")}
    names = {"smollm2": models.first, "HuggingFaceTB/SmolLM2-360M-Instruct:Q8_0": models.second}
    guide = Guide(programs, hosts, names | {"0.2": models.host_gib, "8": models.volunteer_gib})

    def serving():
        return {each["name"] for each in guide.shown().get("machines", ()) if each["state"] == "serving"}

    founder = guide.type("founder$ dsd-node start", *models.options)
    until_printed(founder, r"^model: .* is ready")
    guide.type("founder$ dsd-client serve")
    words = "chat", "--join", hosts["founder"].ip, "--drafter", "none", "--temperature", "0", "--max-new-tokens", "10"
    volunteers = {}
    with closing(Chat(programs.start(hosts["user"], "dsd_client", *words, user="user"))) as chat:
        chat.goes_on()
        for name in VOLUNTEERS:
            volunteers[name] = guide.type("volunteer$ dsd-node start --join", "--name", name, *models.options, on=name)
            until_printed(volunteers[name], r"^ready: ")
            assert volunteers[name].log.startswith("terms: this node downloads and serves whichever model")
            chat.goes_on()

        assert printed_by(guide.type("founder$ dsd use")).endswith(f"the swarm serves {models.second}\n")
        for node in (founder, *volunteers.values()):
            until_printed(node, rf"^ready: layers \d+:\d+ of {models.second}")
        chat.goes_on()
        wait_until(lambda: guide.shown()["model"] == models.second and serving() >= set(VOLUNTEERS))

        assert "the swarm has been told" in printed_by(guide.type("founder$ dsd revoke"))
        assert volunteers["attic"].process.wait(60) == 2
        assert "the host of this swarm has excluded this node" in volunteers["attic"].log
        wait_until(lambda: "attic" not in serving() and guide.shown()["is_ready"])
        chat.goes_on()
    # A toy answer may have several lines, each of which has prompted another question. The exit code covers them all.
    assert chat.program.process.wait(SECONDS) == 0, chat.program.log
    print(f"{len(chat.answers)} answers, the slowest in {chat.longest_seconds:.1f} s", chat.program.log, sep="\n")
    assert [answer for answer in chat.answers if models.in_every_answer not in answer] == []
    assert re.findall(r"^error.*", chat.program.log, re.MULTILINE) == []

    for command in ("dsd use smollm2", "dsd revoke cellar"):
        assert guide.run("cellar", command).returncode == 2
    assert serving() >= set(VOLUNTEERS) - {"attic"}
    assert re.findall(r"Traceback|\[error", "".join(each.log for each in (founder, *volunteers.values()))) == []
