"""Released nodes do not state their release, but `status`, the doctor and a guest's error name it."""

import asyncio
import tomllib

import pytest

from dsd_client.client import Client
from dsd_core.errors import Refused
from dsd_core.home_files import Phase, Setup, State
from dsd_core.membership.releases import release_of
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_launcher.doctor.diagnosis import diagnose
from dsd_launcher.doctor.examination import examine
from dsd_launcher.doctor.probes import probe_swarm
from dsd_launcher.home import Home
from dsd_node.commands.invitations import Invitations
from tests.releases import ROOT, node

pytestmark = pytest.mark.faults("releases")

MODEL = "dsd-embedded:F16"


@pytest.mark.rotating
async def test_the_release_is_inferred_from_a_nodes_record(released, tmp_path):
    with node(released, tmp_path) as address:
        (member,) = (await probe_swarm(Seeds.parse([address]), None)).members
    assert release_of(member.record) == tomllib.loads((released / "pyproject.toml").read_text())["project"]["version"]


@pytest.mark.parametrize("released", ["5111c3e3"], indirect=True)
async def test_an_invited_guest_is_told_which_machine_is_too_old(released, tmp_path):
    north, cause = tmp_path / "north", "east runs DSD 0.4.0, which admits no invited guests"
    with node(ROOT, north, "--private", "--model", MODEL, "--layers", "0:4"):
        token = LastSwarm(north).read().encode()
        code = Invitations(north).issue("guest", may_serve=False).code
        with node(released, tmp_path / "east", "--join", token, "--model", MODEL, "--layers", "4:8", "--name", "east"):
            await asyncio.sleep(3)  # Its record has to reach the founder.
            with pytest.raises(Refused, match=cause):
                async with Client(join=[code], model=MODEL, drafter="none", data_dir=tmp_path / "client") as client:
                    await client.generate("Mia", max_new_tokens=1)
            facts = await examine(Home(tmp_path / "guest"), Setup((code,)), State(Phase.USING, listen="127.0.0.1:1"))
    first = diagnose(facts)[0]
    assert (first.machine, cause in first.says) == ("east", True)
