"""The resources of a peer record on the wire."""

import random
from dataclasses import replace

from dsd_core.membership.record import MachineInfo
from dsd_core.membership.resources import MAX_GPUS, GpuResources, Resources
from dsd_core.network.identity import Identity
from dsd_core.wire.record_fields import resources_from_bytes, resources_to_bytes
from dsd_core.wire.records import record_from_wire, record_to_wire
from tests.core.membership.conftest import record_of

GPUS = GpuResources("cuda", 15 << 30, 400_000_000_000), GpuResources("vulkan:1", 8 << 30, dedicated=0)
RESOURCES = Resources(GPUS, 26 << 30, 4096, 4, spill_budget=0, kv_cache_type="q8_0", cpu_moe=True, wants_head=False)
RESOURCES = replace(RESOURCES, expert_cache_bytes=4 << 30)


def test_a_record_carries_its_resources_if_it_has_any():
    for resources in (RESOURCES, replace(RESOURCES, context_length=0, gpus=(), host_budget=None, spill_budget=None), None):
        record = record_of(Identity.ephemeral(), machine=MachineInfo(resources=resources))
        assert record_from_wire(record_to_wire(record)).machine.resources == resources


def test_resources_that_no_planner_could_use_count_as_absent():
    many = tuple(GpuResources(f"cuda:{index}", 1) for index in range(MAX_GPUS + 1))
    wrong_gpus = many, GPUS[:1] * 2, (GpuResources("\x1b[2J", 1),)
    for changes in ({"sessions": 0}, {"min_sessions": 5}, *({"gpus": gpus} for gpus in wrong_gpus)):
        assert resources_from_bytes(resources_to_bytes(replace(RESOURCES, **changes))) is None


def test_damaged_resources_are_ignored_or_valid():
    chance, valid = random.Random(0), resources_to_bytes(RESOURCES)
    for _ in range(500):
        cut = chance.randrange(len(valid))
        if found := resources_from_bytes(valid[:cut] + chance.randbytes(chance.randrange(3)) + valid[cut + 1 :]):
            assert resources_from_bytes(resources_to_bytes(found)) == found
            assert 1 <= found.min_sessions <= found.sessions
