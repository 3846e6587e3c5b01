"""A node goes through all members in every round, so it must derive nothing costly from an unchanged record again."""

from dataclasses import replace

from dsd_core.address import Address
from dsd_core.membership.ids import handle_of
from dsd_core.planning.memory.tiers import span_tables
from dsd_core.planning.partition.disjoint import DisjointPipelines
from dsd_core.planning.partition.members import members_of
from testbed.large_swarm import HOLDING, signed_records


def test_a_second_round_over_the_same_members_builds_no_table_and_decodes_no_key():
    records = []
    for number, signed in enumerate(signed_records(3 * span_tables.cache_info().maxsize, Address("127.0.0.1", 1))):
        placement = signed.record.placement
        profile = replace(placement.profile, headless_lengths=frozenset({1000 + number}))  # All profiles differ.
        records.append(replace(signed.record, placement=replace(placement, profile=profile)))

    def misses_after_a_round():
        DisjointPipelines.of(members_of(records), HOLDING.num_layers)
        return span_tables.cache_info().misses, handle_of.cache_info().misses

    assert misses_after_a_round() == misses_after_a_round()
