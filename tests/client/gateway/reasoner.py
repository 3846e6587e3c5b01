"""A swarm whose random model has a template with three efforts."""

import pytest_asyncio
from tokenizers import AddedToken

from tests.client.chat.reasoning_templates import THREE_EFFORTS
from tests.client.gateway.scripted import ScriptedClient
from tests.conftest import build_model, build_tokenizer, save, swarm_of


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def reasoning_swarm(quiet, tmp_path_factory):
    """Yields the addresses of its stages, and the model's name."""
    tokenizer = build_tokenizer()
    tokenizer.add_tokens([AddedToken(tag, normalized=False) for tag in ("<think>", "</think>")])
    tokenizer.chat_template = THREE_EFFORTS
    model = save(build_model("qwen3", len(tokenizer)), tokenizer, tmp_path_factory.mktemp("reasoning") / "reasoner")
    async with swarm_of(model, keep_seconds=600.0) as swarm:
        yield swarm.addresses, str(model)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def reasoner(reasoning_swarm):
    async with ScriptedClient(*reasoning_swarm, "none") as client:
        yield client
