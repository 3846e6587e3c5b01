"""A public swarm's directories: two that 0.13.0 wrote, and a volunteer's as first written with a host.

The keys are of swarms that were created only for this.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from dsd_core.address import Address
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.founder import verified_order
from dsd_core.network.identity import Identity
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_node.node_config import NodeConfig
from dsd_node.switching.hosting import FILE, agrees_to_follow, keep_consent, with_own_host
from dsd_node.switching.order_book import read_order
from tests.stored_formats.test_187da2ea import private_copy

pytestmark = pytest.mark.quick
EARLIER, FROZEN = Path(__file__).with_name("public_swarm_5de97c0c"), Path(__file__).with_name("public_host_1")
HOST, EXCLUDED = (Identity.from_private_bytes(bytes([number]) * 32).peer_id for number in (1, 2))


@pytest.mark.parametrize(
    ("name", "model", "is_host"), [("founder", "smollm2", True), ("volunteer", None, False), ("volunteer", "smollm2", False)]
)
def test_only_the_founder_of_an_earlier_release_becomes_the_host(name, model, is_host, tmp_path):
    private_copy(EARLIER / name, tmp_path)
    peer = Identity.load_or_create(tmp_path).peer_id
    config = NodeConfig(model, None, Address("0.0.0.0", 4100), data_dir=tmp_path)
    assert with_own_host(LastSwarm(tmp_path).seeds(()), config, peer).host == (peer if is_host else None)


def test_an_earlier_volunteer_believes_the_peer_that_it_joined_and_follows_only_if_asked(tmp_path):
    private_copy(EARLIER, tmp_path)
    volunteer, founder = tmp_path / "volunteer", Identity.load_or_create(tmp_path / "founder").peer_id
    last = LastSwarm(volunteer)
    assert (last.seeds(()).introducers, last.seeds(()).model) == ({founder}, "smollm2")
    keep_consent(volunteer)
    last.keep(replace(last.read(), host=founder))
    assert (agrees_to_follow(None, volunteer), agrees_to_follow(True, volunteer)) == (False, True)


def test_the_token_the_order_the_revocations_and_the_consent_open(tmp_path):
    private_copy(FROZEN, tmp_path / "node")
    token, access = LastSwarm(tmp_path / "node").read(), AccessControl(HOST, data_dir=tmp_path / "node")
    access.expect(token.host)
    assert (token.host, access.revocations.excludes(EXCLUDED)) == (HOST, True)
    assert verified_order(read_order(tmp_path / "node"), access.anchor).current.name == "smollm2"
    assert (agrees_to_follow(None, tmp_path / "node"), agrees_to_follow(False, tmp_path / "node")) == (True, False)
    assert (FROZEN / "swarm.token").read_text().startswith(f"{token.encode()}\n")
    keep_consent(tmp_path / "new")
    assert (tmp_path / "new" / FILE).read_text() == (FROZEN / FILE).read_text()


@pytest.mark.parametrize("content", ['{"version": 2, "follows": true}', "{", ""], ids=["later", "damaged", "empty"])
def test_a_consent_that_is_not_understood_is_none(content, tmp_path):
    keep_consent(tmp_path)
    (tmp_path / FILE).write_text(content)
    assert not agrees_to_follow(None, tmp_path)
