"""Concurrent sessions on node processes of today and of the latest releases: each gets the tokens of plain decoding."""

import asyncio

import pytest

from dsd_client import SamplingParams
from dsd_client.client import Client
from tests.conftest import eventually
from tests.releases import QUESTION, RELEASES, ROOT, answer, node

pytestmark = pytest.mark.rotating

TARGET, DRAFTER = "dsd-embedded:Q8_0", "dsd-embedded-drafter:Q8_0"
MODEL = ("--model", TARGET)
BEFORE_GROUPS = "60bcc9ec"


@pytest.mark.parametrize("released", [BEFORE_GROUPS, RELEASES[-1]], indirect=True)
@pytest.mark.parametrize("old_stage", [None, 0, 1])
async def test_sessions_form_groups_unless_a_stage_is_too_old(released, tmp_path, old_stage):
    first, last = (released if stage == old_stage else ROOT for stage in range(2))
    with (
        node(first, tmp_path / "0", *MODEL, "--deterministic", "--layers", "0:4") as seed,
        node(last, tmp_path / "1", *MODEL, "--deterministic", "--layers", "4:8", "--join", seed),
    ):
        async with Client([seed], TARGET, DRAFTER) as client:

            def generate(number, **options):
                sampling = SamplingParams(temperature=0.8, seed=number)
                return client.generate(QUESTION, max_new_tokens=48, sampling=sampling, **options)

            plain = [(await generate(number, speculation="off")).token_ids for number in range(4)]
            old_client = asyncio.create_task(
                asyncio.to_thread(answer, released, tmp_path / "old", seed, *MODEL, "--temperature", "0.8", "--seed", "0")
            )
            # Running sessions would starve its imports of CPU time.
            await eventually(lambda: (tmp_path / "old").exists() or old_client.done(), 120)
            groups = set()
            while not groups or not old_client.done():
                together = await asyncio.gather(*map(generate, range(4)))
                assert [each.token_ids for each in together] == plain
                groups |= {each.stats.policy["groups"] for each in together}
    assert old_client.result()["token_ids"] == list(plain[0])
    assert any(groups) is (old_stage is None or not released.name.startswith(BEFORE_GROUPS))
