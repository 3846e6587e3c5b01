"""A client of a large swarm fetches a few whole pipelines."""

from collections import Counter
from dataclasses import replace

import pytest

from dsd_client.swarm.peers.peer_list import ROUTING_LIMIT
from dsd_client.swarm.peers.pipeline_finder import Selection
from dsd_client.swarm.peers.stage import Decoding
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.address import Address
from dsd_core.errors import NotCovered
from dsd_core.network.transport import Secure
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.sample import sample_pipelines
from testbed.large_swarm import HOLDING, fetches, large_swarm, signed_records
from testbed.simulation.world import simulated


@pytest.fixture(scope="module")
def records():
    return [signed.record for signed in signed_records(96, Address("127.0.0.1", 1))]


def test_every_node_of_a_sample_is_in_a_pipeline_of_that_sample(records):
    for key in "abc":
        spans = [record.holding.span for record in sample_pipelines(records[:-4] + records[-3:], 16, key)]
        assert 12 < len(spans) <= 16
        assert all(span in Connections(HOLDING.num_layers, spans) for span in spans)


def test_clients_spread_over_all_nodes_and_share_only_the_fastest_pipeline(records):
    seen = Counter(record.peer for key in range(48) for record in sample_pipelines(records, ROUTING_LIMIT, str(key)))
    assert len(seen) == len(records)
    assert sum(count == 48 for count in seen.values()) == 4


def test_a_sample_is_the_same_from_every_responder_and_has_the_wanted_peers(records):
    sample = {record.peer for record in sample_pipelines(records, 16, "key")}
    assert {record.peer for record in sample_pipelines(records[::-1], 16, "key")} == sample
    absent = next(record for record in records if record.peer not in sample)
    assert absent in sample_pipelines(records, 16, "key", {absent.handle})


def test_a_rare_model_is_in_the_sample(records):
    rare = [replace(record, holding=replace(record.holding, manifest_hash="ef" * 32)) for record in records[:4]]
    assert all(record in sample_pipelines([*records[4:], *rare], 4, "key") for record in rare)


@simulated
async def test_a_request_fetches_one_sample_however_large_the_swarm_is():
    async with large_swarm(120) as (members, seeds):
        found = await fetches(members, seeds)
    (first, _), (request, known), (whole, everyone) = found.values()
    assert (everyone, ROUTING_LIMIT - 4 < known <= ROUTING_LIMIT) == (120, True)
    assert request < 1.05 * whole * known / everyone
    assert first + request < 100_000


async def test_a_sample_without_a_usable_pipeline_is_widened_once(monkeypatch):
    async with large_swarm(80) as (_, seeds):
        swarm, sizes = Swarm(seeds, Secure.from_data_dir(None)), []

        async def find(model, wishes, awaits_stage):
            sizes.append(len(swarm.roster.listed.alive))
            if len(sizes) != 2:
                raise NotCovered("none of them answers")
            return Selection((), (), Decoding())

        # The others do not exist.
        monkeypatch.setattr(swarm.roster.discovery, "_sample_contacts", lambda **_: swarm.roster.directory.named)
        monkeypatch.setattr(swarm._finder, "find", find)
        await swarm.pipeline(HOLDING)
        swarm.invalidate_pipelines()
        with pytest.raises(NotCovered):
            await swarm.pipeline(HOLDING)
        await swarm.close()
    assert (sizes[0] <= ROUTING_LIMIT, sizes[1], len(sizes)) == (True, 80, 3)
