"""A full node serves every client, whether the node or the client is of a release without a queue."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from dsd_client.client import Client
from dsd_core import toy_model
from dsd_core.backends.pytorch.model import resolve
from dsd_core.backends.pytorch.span import Span
from dsd_core.tasks import cancel_all
from tests.conftest import eventually
from tests.releases import QUESTION, ROOT, answer, node

pytestmark = [
    pytest.mark.faults("releases"),
    pytest.mark.rotating,
    pytest.mark.parametrize("released", ["4dd0394", "5111c3e3"], indirect=True),
]

KV_TOKENS, CLIENTS = 420, 9
"""The node holds about half of the clients' requests."""
ASKED = {"max_new_tokens": 48, "speculation": "off"}


@pytest.fixture(scope="module")
def small():
    source = resolve(str(toy_model.TARGET))
    span = Span.load(source, range(source.num_layers))
    gib = (span.weight_bytes + span.kv_bytes(KV_TOKENS)) / (1 << 30)
    return "--layers", f"0:{source.num_layers}", "--memory", f"{gib:.9f}", "--peer-share", "1"


async def test_a_released_client_gets_its_turn_while_the_queue_never_empties(released, small, tmp_path):
    positions, answers = [], []

    async def keep_asking(client):
        while True:
            answers.append(await client.generate(QUESTION, on_queue=positions.append, **ASKED))

    with node(ROOT, tmp_path / "node", *small) as address:
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(Client([address], drafter="none")) for _ in range(CLIENTS)]
            crowd = [asyncio.create_task(keep_asking(client)) for client in clients]
            stack.push_async_callback(cancel_all, crowd)
            await eventually(lambda: 2 in positions and answers, 60)
            old = await asyncio.to_thread(answer, released, tmp_path / "client", address, "--speculation", "off")
            assert not any(task.done() for task in crowd)
    assert {tuple(each.token_ids) for each in answers} == {tuple(old["token_ids"])}


async def test_current_clients_retry_at_a_full_released_node_and_say_why(released, small, tmp_path):
    reasons = []
    with node(released, tmp_path / "node", *small) as address:
        async with Client([address], drafter="none") as client:
            requests = (client.generate(QUESTION, on_wait=reasons.append, **ASKED) for _ in range(CLIENTS))
            answers = await asyncio.gather(*requests)
    assert len({tuple(each.token_ids) for each in answers}) == 1
    assert "the nodes are full, and too old to keep a queue" in reasons
