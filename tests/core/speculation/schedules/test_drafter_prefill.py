"""When a drafter may read the prompt on the first stage's cores."""

from types import SimpleNamespace

import pytest

from dsd_core.speculation.schedules.drafter_prefill import DrafterPrefill

pytestmark = pytest.mark.quick

CHUNK = 16
DECODE_LEAD = 1.35
"""In decoding, the last stage also computes the LM head."""


def view_at(now, prefilled, total):
    lane = SimpleNamespace(read_before=0, prefilled_tokens=lambda tree: prefilled)
    return SimpleNamespace(now=now, lanes=[lane], tree=SimpleNamespace(tokens=range(total)))


@pytest.mark.parametrize("chunks", [3, 8, 12])
@pytest.mark.parametrize(("first", "last"), [(0.29, 0.33), (0.3, 0.3), (0.25, 0.33)])
@pytest.mark.parametrize("first_chunk_share", [1.0, 0.93], ids=["equal chunks", "the first has less attention"])
def test_the_drafter_begins_soon_after_the_first_stage_has_begun_its_last_chunk(chunks, first, last, first_chunk_share):
    prefill, total = DrafterPrefill(), chunks * CHUNK
    prefill.begin_request(view_at(100.0, 0, total), 0)
    first_report = first_chunk_share * (first + last)
    reports = [(first_report + (done - 1) * last, done * CHUNK) for done in range(1, chunks)]
    begins = next(at for at, done in reports if prefill.is_first_stage_done(view_at(100 + at, done, total), DECODE_LEAD))
    last_chunk_begins = (chunks - 2 + first_chunk_share) * first
    assert last_chunk_begins - 0.1 * last <= begins <= last_chunk_begins + first + last
