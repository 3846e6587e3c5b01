"""Prompt log-probabilities in a swarm that has a node of a release."""

import pytest

from dsd_client import Client
from dsd_core.errors import Refused
from tests.faults.test_releases import QUESTION, ROOT, node, released  # noqa: F401  # a fixture


async def test_only_a_released_last_stage_refuses(released, tmp_path):  # noqa: F811
    with node(ROOT, tmp_path / "last", "--layers", "4:8") as last, node(ROOT, tmp_path / "first", "--layers", "0:4") as first:
        async with Client([first, last], drafter="none") as client:
            expected = (await client.score(QUESTION)).log_likelihood
        with node(released, tmp_path / "old first", "--layers", "0:4") as old:
            async with Client([old, last], drafter="none") as client:
                scores = await client.score(QUESTION)
            assert (scores.route[0], scores.log_likelihood) == (old, pytest.approx(expected, abs=1e-3))
        with node(released, tmp_path / "old last", "--layers", "4:8") as old:
            async with Client([first, old], drafter="none") as client:
                with pytest.raises(Refused, match=f"the peer at {old} is too old for prompt log-probabilities"):
                    await client.score(QUESTION)
