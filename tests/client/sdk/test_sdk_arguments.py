"""The SDK takes the arguments that app developers expect, and raises UsageError for wrong ones."""

import asyncio
from dataclasses import replace
from importlib.metadata import version

import numpy as np
import pytest
import pytest_asyncio

import dsd_client
from dsd_client import Client, SamplingParams, TimedOut, UsageError
from dsd_client.swarm.arguments import conversation_options
from dsd_core import errors
from testbed.simulation.world import simulated
from tests.client.chats import chat_answer

QUESTION = [{"role": "user", "content": "hi"}]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def client(two_stages, target):
    async with Client(two_stages.addresses, str(target), "none") as opened:
        yield opened


def test_the_package_exports_its_version_and_every_error():
    assert dsd_client.__version__ == version("dsd")
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, errors.DsdError)]
    assert [kind for kind in kinds if getattr(dsd_client, kind.__name__, None) is not kind] == []
    assert all(hasattr(dsd_client, name) for name in dsd_client.__all__)


@pytest.mark.parametrize("options", [{"temperature": 0.9, "seed": 3}, {"sampling": {"temperature": 0.9}, "seed": 3}])
async def test_temperature_and_max_tokens_shape_the_completion(client, target, prompt, options):
    result = await client.generate(np.array(prompt), max_tokens=6, **options)
    target.sampled(prompt, 6, SamplingParams(temperature=0.9, seed=3)).assert_same(result.token_ids)


def test_a_single_parameter_keeps_the_other_defaults_of_the_model():
    defaults = SamplingParams(temperature=0.6, top_k=20)
    assert conversation_options({"seed": 1, "top_p": None}, defaults) == {"sampling": replace(defaults, seed=1)}
    given = {"sampling": SamplingParams(top_k=5), "temperature": 1}
    assert conversation_options(given, defaults) == {"sampling": SamplingParams(top_k=5, temperature=1)}


async def test_one_string_is_one_seed_and_one_stop_string(one_stage, target, prompt):
    async with Client(one_stage.addresses[0], str(target), "none") as client:
        whole = await client.generate(prompt, max_tokens=6)
        assert (await client.generate(prompt, max_tokens=6, stop=f"{whole.text[0]}never")).text == whole.text


@pytest.mark.parametrize("is_chat", [False, True])
@simulated
async def test_a_timeout_ends_a_stalled_request_and_frees_its_session(clients, one_stage, prompt, is_chat):
    client = await clients(1, "none")
    async with one_stage.nodes[0].engine.held_up():
        with pytest.raises(TimedOut, match=r"within 0\.05 seconds"):
            await (chat_answer(client, QUESTION, timeout=0.05) if is_chat else client.generate(prompt, timeout=0.05))
    await one_stage.is_free()
    assert len((await client.generate(prompt, max_tokens=2, timeout=60)).token_ids) == 2


@pytest.mark.faults("sessions")
@simulated
async def test_a_timeout_carries_the_partial_text_and_never_interrupts_the_reader(clients, prompt):
    chunks = (await clients(1, "none")).stream(prompt, max_tokens=400, timeout=0.5)
    first = await anext(chunks)
    await asyncio.sleep(0.5)
    with pytest.raises(TimedOut) as raised:
        await anext(chunks)
    assert (raised.value.text, list(raised.value.token_ids)) == (first.text, list(first.token_ids))


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"temprature": 1}, "did you mean temperature"),
        ({"temperature": "hot"}, "temperature is of type str"),
        ({"temperature": -1}, "temperature"),
        ({"top_k": 1.5}, "top_k is of type float"),
        ({"max_tokens": 0}, "max_tokens is 0"),
        ({"max_new_tokens": "7"}, "max_new_tokens is of type str"),
        ({"timeout": 0}, "above 0 seconds"),
        ({"timeout": float("nan")}, "above 0 seconds"),
        ({"sampling": 0.7}, "SamplingParams or a dict"),
        ({"sampling": {"heat": 1}}, "no sampling parameter 'heat'"),
        ({"stop": [1]}, "stop has a value of type int"),
        ({"schema": "json"}, "schema is of type str"),
        ({"lookahead": "4"}, "lookahead is of type str"),
        ({"on_prefill": 1}, "must be a function"),
    ],
)
async def test_a_wrong_option_raises_usage_error(client, options, cause):
    for request in (client.generate("a", **options), client.chat(QUESTION, **options)):
        with pytest.raises(UsageError, match=cause):
            await request


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("generate", [None]), ("generate", [QUESTION]), ("generate", [b"a"]), ("generate", [[1, "a"]]), ("score", [7]),
        ("chat", [QUESTION[0]]), ("chat", [["hi"]]), ("chat", [None]),
        ("embed", [None]), ("embed", [[1]]), ("embed", [""]), ("rerank", [None, ["a"]]), ("rerank", ["a", [{"text": "a"}]]),
    ],
)  # fmt: skip
async def test_a_wrong_input_raises_usage_error(client, method, arguments):
    with pytest.raises(UsageError):
        await getattr(client, method)(*arguments)


@pytest.mark.parametrize("arguments", [{"join": 4100}, {"model": 1}, {"timeout": "1"}, {"audit": "all"}])
def test_a_wrong_argument_of_the_client_raises_usage_error(arguments):
    with pytest.raises(UsageError, match=next(iter(arguments))):
        Client(**{"join": "127.0.0.1:1"} | arguments)


@pytest.mark.parametrize(("texts", "truncate", "also"), [(np.array("a"), None, TypeError), ("a", np.ones(2), ValueError)])
async def test_an_array_that_embed_or_rerank_cannot_read_raises_usage_error(texts, truncate, also):
    client = Client("127.0.0.1:1")
    for request in (client.embed(texts, truncate=truncate), client.rerank("why?", texts, truncate=truncate)):
        with pytest.raises(UsageError, match="cannot be") as raised:
            await request
        assert isinstance(raised.value, also)


async def test_a_closed_client_says_so():
    client = Client("127.0.0.1:1")
    await client.close()
    for request in (client.generate("a"), client.chat(QUESTION), client.embed("a"), client.peers()):
        with pytest.raises(UsageError, match="is closed"):
            await request


async def test_a_client_under_another_event_loop_names_the_sync_client(client):
    for request in (client.generate("a"), client.chat(QUESTION), client.embed("a"), client.peers(), client.__aexit__()):
        with pytest.raises(UsageError, match="SyncClient"):
            await asyncio.to_thread(asyncio.run, request)
