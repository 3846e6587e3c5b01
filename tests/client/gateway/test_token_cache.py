"""On every chat route and in the SDK, a caller's unchanged messages are tokenized once."""

import httpx
import pytest
import pytest_asyncio

from tests.client.chat.test_prompt_encoder import tokenized, turns_in  # noqa: F401
from tests.client.chats import chat_answer
from tests.client.gateway.conftest import served
from tests.conftest import swarm_of
from tests.swarm_client import swarm_client
from tests.tokenizer_families import build_family

pytestmark = pytest.mark.asyncio(loop_scope="session")

KEYS = ("first-key-0123456789", "second-key-0123456789")
ROUTES = {
    "/v1/chat/completions": ("messages", {"max_tokens": 1}),
    "/v1/messages": ("messages", {"max_tokens": 1}),
    "/v1/messages/count_tokens": ("messages", {}),
    "/v1/responses": ("input", {"max_output_tokens": 1, "truncation": "auto"}),
    "/v1/responses/input_tokens": ("input", {}),
    "/api/chat": ("messages", {"options": {"num_predict": 1}}),
    "/tokenize": ("messages", {}),
}


@pytest.fixture(autouse=True)
def _short_messages_have_their_own_segments(monkeypatch):
    monkeypatch.setattr("dsd_client.chat.prompt_encoder.MIN_SEGMENT_CHARACTERS", 1)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def arguments(quiet, tmp_path_factory):
    """The arguments of a client whose model ends each message with a control token."""
    model = build_family("bpe-safetensors", tmp_path_factory.getbasetemp() / "families")
    async with swarm_of(model) as swarm:
        yield swarm.addresses, str(model), "none"


def chat(subject, length):
    return [{"role": ("user", "assistant")[number % 2], "content": f"#{number}: {subject}"} for number in range(length)]


@pytest.mark.faults("sessions")
async def test_each_route_tokenizes_a_message_once_per_api_key(arguments, tokenized):  # noqa: F811
    async with (
        swarm_client(*arguments) as client,
        served(client, api_keys=KEYS) as gateway,
        httpx.AsyncClient(base_url=gateway.url, timeout=60) as http,
    ):
        for path, (history, fields) in ROUTES.items():
            for key, length, expected in ((KEYS[0], 1, {0}), (KEYS[0], 3, {1, 2}), (KEYS[1], 3, {0, 1, 2})):
                tokenized.clear()
                body = {"model": gateway.model, history: chat(path, length), **fields}
                response = await http.post(path, json=body, headers={"x-api-key": key})
                assert response.status_code == 200, response.text
                assert turns_in(tokenized) == expected, path


@pytest.mark.parametrize("keep", [True, False])
async def test_the_sdk_tokenizes_a_message_once_per_caller_unless_it_keeps_nothing(arguments, tokenized, keep):  # noqa: F811
    async with swarm_client(*arguments, keep=keep) as client:
        for caller, length, expected in (("a", 1, {0}), ("a", 3, {1, 2} if keep else {0, 1, 2}), ("b", 3, {0, 1, 2})):
            tokenized.clear()
            await chat_answer(client, chat("sdk", length), max_new_tokens=1, caller=caller)
            assert turns_in(tokenized) == expected
        assert bool(client.token_cache("a").nbytes) == keep
