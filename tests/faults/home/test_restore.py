"""A founder moves to a new machine by `dsd backup` and `dsd restore`, from a backup that the latest release has written."""

# ruff: noqa: F811

import pytest

from dsd_node.commands.invitations import Invitations
from tests.faults.home.machines import MODEL, lan  # noqa: F401
from tests.faults.nat.programs import wait_until
from tests.releases import RELEASES, ROOT

pytestmark = pytest.mark.faults("home")

LATER_MODEL = "dsd-embedded:Q8_0"


def run(machine, *words):
    done = machine.dsd(*words)
    assert done.returncode == 0, done.stderr
    return done.stdout


def invite(founder, name, *, may_serve=False):
    return Invitations(founder.home / "node").issue(name, may_serve=may_serve).code


@pytest.mark.usefixtures("wheel")
@pytest.mark.parametrize("released", RELEASES[-1:], indirect=True)
def test_a_founder_is_restored_at_a_new_address_from_a_backup_of_its_first_minute(lan, released):
    north, east, new, visitor = (lan.machine(name, memory="1") for name in ("north", "east", "new", "visitor"))
    lost = north.up(MODEL, "--drafter=none")
    lost.wait_for("^serving: ")
    assert lost.output.count("`dsd backup`") == 1
    north.install(released)
    run(north, "backup", file := str(north.directory / "club.json"))
    north.install(ROOT)
    member = east.up("--join", invite(north, "east", may_serve=True), "--drafter=none")
    member.wait_for("^serving: ")
    codes = {name: invite(north, name) for name in ("ann", "bob")}
    run(north, "revoke", "ann", "--shared")
    run(north, "use", LATER_MODEL)

    refused = new.dsd("restore", file)
    assert (refused.returncode, len(refused.stderr.splitlines()), new.home.exists()) == (2, 1, False)
    assert f"this founder still runs at {north.host.ip}:4100" in refused.stderr
    lost.kill()
    assert run(new, "restore", file).startswith("restored: ")
    assert "no machine of the swarm answers" in run(new, "revoke", "bob")
    restored = new.up("--drafter=none")
    restored.wait_for(f"^serving: .* of {LATER_MODEL}")
    assert "`dsd backup`" not in restored.output
    lists = [next(each.home.glob("node/revocations/[!.]*")) for each in (east, new)]
    wait_until(lambda: lists[0].read_text() == lists[1].read_text())
    assert f"the swarm serves {MODEL}" in run(new, "use", MODEL)

    visitor.program[-1] = "dsd_client"
    ask = ("generate", "Hello", "--max-new-tokens", "2", "--join")
    run(visitor, *ask, invite(new, "cy"))
    for name, code in codes.items():
        assert f"revoked the invitation of {name}" in visitor.dsd(*ask, code).stderr
    run(new, "revoke", "east")
    member.wait_for("the founder has revoked the invitation of east")
