"""A session whose KV cache cannot grow is told to come back if another session was in its way. Otherwise its request ends."""

from unittest.mock import Mock

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.membership.ids import PeerId
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.limits.retry_hints import RETRY_SECONDS
from dsd_node.stage.kv_allocator import KvAllocator, KvRequest

WANTED = KvRequest(PeerId("alice"), 10, 20)


@pytest.mark.parametrize(("other", "retry_after"), [("none", None), ("runs", RETRY_SECONDS), ("ends meanwhile", RETRY_SECONDS)])
async def test_a_refusal_beside_another_session_has_a_time_to_retry(other, retry_after):
    async def refuse(*_, **__):
        if other == "ends meanwhile":
            allocator.admission.stop(b"other", OutOfCapacity("it has outgrown the cache too"))
            allocator.admission.close(b"other", 0.0)
        raise OutOfCapacity("the host has no memory for a copy")

    scheduler = Mock(span=Mock(["kv_bytes"], kv_bytes=lambda tokens: tokens), allocate_with=refuse)
    allocator = KvAllocator(scheduler, Quotas(Limits(kv_bytes=8000, sessions=16, calls=32)), 0.0)
    for session_id in [b"own"] if other == "none" else [b"other", b"own"]:
        allocator.admit(session_id, WANTED)
        claim = allocator.claim(session_id, WANTED)
        allocator.admission.start(session_id, Mock(progress_at=0.0))
    with pytest.raises(OutOfCapacity, match="for a copy") as refusal:
        await allocator.grow(claim, Mock(capacity=10), 11)
    assert refusal.value.retry_after == retry_after
