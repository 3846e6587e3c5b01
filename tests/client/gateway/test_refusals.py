"""The gateway's errors: OpenAI's format, the status code, the offending field and advice."""

import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import openai as sdk
import pytest
import pytest_asyncio
from openai import AsyncOpenAI

from dsd_client.gateway import server
from dsd_client.gateway.auth.keys import read_keys
from dsd_client.gateway.http.edge import MAX_BODY_BYTES
from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import AddressInUse, UsageError
from dsd_core.network import http_server
from tests.client.gateway.conftest import ServedGateway, served
from tests.conftest import POSITIONS, InProcessSwarm, TinyModel
from tests.swarm_client import swarm_client

HELLO: list[Any] = [{"role": "user", "content": "hello"}]


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def http(served_gateway: ServedGateway) -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(base_url=served_gateway.url) as opened:
        yield opened


def error_of(response: httpx.Response, status: int) -> dict[str, Any]:
    assert response.status_code == status, response.text
    error: dict[str, Any] = response.json()["error"]
    assert set(error) == {"message", "type", "param", "code"}
    return error


# -- bodies ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("messages", []),
        ("messages", "hello"),
        ("max_tokens", 0),
        ("max_tokens", -2),
        ("max_tokens", "5"),
        ("max_completion_tokens", 1.5),
        ("temperature", -1),
        ("temperature", "hot"),
        ("top_p", -0.1),
        ("top_k", -2),
        ("n", 0),
        ("n", 129),
        ("seed", 2**64),
        ("stop", ["a"] * 65),
        ("stop", 5),
        ("stream", "yes"),
        ("logprobs", 3),
        ("top_logprobs", 9),
        ("top_logprobs", 3),  # without logprobs
        ("model", 5),
    ],
)
async def test_an_invalid_field_is_named(http: httpx.AsyncClient, model: str, field: str, value: Any) -> None:
    body = {"model": model, "messages": HELLO, field: value}
    error = error_of(await http.post("/v1/chat/completions", json=body), 400)
    assert error["param"].split(".")[0] == field
    assert error["type"] == "invalid_request_error"
    assert field in error["message"]


async def test_an_overlong_list_is_refused_for_its_length_not_its_type(http: httpx.AsyncClient, model: str) -> None:
    for field, value in (("stop", ["a"] * 65), ("prompt", ["a"] * 1025)):
        body = {"model": model, "prompt": "the", field: value}
        error = error_of(await http.post("/v1/completions", json=body), 400)
        assert error["param"] == field
        assert "at most" in error["message"]


@pytest.mark.parametrize(
    ("messages", "param"),
    [
        ([{"role": "user"}], "messages.0.content"),
        ([{"role": "king", "content": "x"}], "messages.0.role"),
        ([{"role": "user", "content": 5}], "messages.0.content"),
        ([{"role": "user", "content": [{"type": "text"}]}], "messages.0.content.0.text"),
        ([{"role": "assistant", "content": [{"type": "refusal"}]}], "messages.0.content.0.refusal"),
    ],
)
async def test_an_invalid_message_is_named(http: httpx.AsyncClient, model: str, messages: Any, param: str) -> None:
    content = json.dumps({"model": model, "messages": messages})
    headers = {"Content-Type": "application/json"}
    assert error_of(await http.post("/v1/chat/completions", content=content, headers=headers), 400)["param"] == param


@pytest.mark.parametrize("prompt", [None, 5, [], [[]], [-1], [10**6], ["a", 5], "", {"a": 1}, [1.5]])
async def test_an_invalid_prompt_is_named(http: httpx.AsyncClient, model: str, prompt: Any) -> None:
    error = error_of(await http.post("/v1/completions", json={"model": model, "prompt": prompt}), 400)
    assert error["param"].split(".")[0] == "prompt"


@pytest.mark.parametrize("content", ["", "{", "[]", "null", '"x"', '{"model": NaN}', "\x00", "[" * 100_000])
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/completions"])
async def test_a_body_that_is_not_a_json_object_returns_400(http: httpx.AsyncClient, content: str, path: str) -> None:
    error_of(await http.post(path, content=content, headers={"Content-Type": "application/json"}), 400)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ('{\n"prompt": "K\u00f6ln"}'.encode("cp1252"), "line 2 is not UTF-8; send a JSON object in UTF-8"),
        (b'{\n"prompt": "a",\n}', "line 2, which has a comma too many"),
        (b"{\n'prompt': 'a'}", "line 2, column 1"),
        (b"[" * 100_000, "nested too deeply"),
    ],
    ids=["Windows-1252", "comma", "quotes", "depth"],
)
@pytest.mark.parametrize("path", ["/v1/completions", "/v1/messages", "/v1/embeddings", "/api/generate"])
async def test_an_unreadable_body_is_refused_with_the_reason_and_the_line(
    http: httpx.AsyncClient, content: bytes, reason: str, path: str
) -> None:
    response = await http.post(path, content=content, headers={"Content-Type": "application/json"})
    assert (response.status_code, reason in response.text) == (400, True), response.text


async def test_an_unknown_field_is_ignored(http: httpx.AsyncClient, model: str) -> None:
    body = {"model": model, "prompt": "the", "max_tokens": 1, "user": "me", "flavour": {"of": "the month"}}
    assert (await http.post("/v1/completions", json=body)).status_code == 200


async def test_a_batch_with_too_many_choices_is_refused(http: httpx.AsyncClient, model: str) -> None:
    body = {"model": model, "prompt": ["a"] * 9, "n": 128, "max_tokens": 1}
    assert error_of(await http.post("/v1/completions", json=body), 400)["param"] == "n"


async def test_an_overlong_prompt_returns_context_length_exceeded(openai: AsyncOpenAI, model: str) -> None:
    for stream in (False, True):
        with pytest.raises(sdk.BadRequestError) as refused:
            await openai.completions.create(model=model, stream=stream, prompt=[5] * POSITIONS)
        assert refused.value.code == "context_length_exceeded"
        assert f"this model's maximum context length is {POSITIONS} tokens" in str(refused.value)  # litellm looks for it


async def test_a_form_content_type_is_refused_with_advice(http: httpx.AsyncClient, model: str) -> None:
    """A form is curl's default. It is not parsed as JSON, because a cross-site form can send it too."""
    content = json.dumps({"model": model, "prompt": "the quick"})
    headers = {"Content-Type": "application/x-www-form-urlencoded"}
    error = error_of(await http.post("/v1/completions", content=content, headers=headers), 400)
    assert "Content-Type: application/json" in str(error["message"])


@pytest.mark.faults("sessions")
async def test_an_oversized_body_returns_413(http: httpx.AsyncClient) -> None:
    async def endless() -> AsyncIterator[bytes]:
        for _ in range(MAX_BODY_BYTES // 65536 + 1):
            yield b" " * 65536

    for connection in ("keep-alive", "close"):  # nginx closes
        headers = {"Content-Type": "application/json", "Connection": connection}
        for _ in range(3):
            error_of(await http.post("/v1/completions", content=b" " * (2 * MAX_BODY_BYTES), headers=headers), 413)
            error_of(await http.post("/v1/completions", content=endless(), headers=headers), 413)
            error_of(await http.post("/nowhere", content=endless(), headers=headers), 404)


async def test_a_template_exception_returns_400_for_messages(
    two_stages: InProcessSwarm, target: TinyModel, tmp_path: Path
) -> None:
    model = shutil.copytree(target.directory, tmp_path / "strict")
    (model / "chat_template.jinja").write_text("{{ raise_exception('roles must alternate') }}")
    async with (
        swarm_client(two_stages.addresses, str(model), "none") as client,
        served(client) as gateway,
        gateway.openai() as openai,
    ):
        with pytest.raises(sdk.BadRequestError, match="roles must alternate") as refused:
            await openai.chat.completions.create(model=gateway.model, messages=HELLO)
        assert refused.value.param == "messages"


# -- names, paths, keys ------------------------------------------------------------------------------------------------


async def test_an_unknown_model_returns_404_naming_the_served_one(openai: AsyncOpenAI, model: str) -> None:
    with pytest.raises(sdk.NotFoundError, match=f"name '{model}'") as refused:
        await openai.chat.completions.create(model="gpt-9", messages=HELLO)
    assert refused.value.param == "model"
    with pytest.raises(sdk.NotFoundError):
        await openai.models.retrieve("org/other")


@pytest.mark.faults("sessions")
async def test_model_aliases_are_listed_and_accepted(client: SwarmClient, http: httpx.AsyncClient, model: str) -> None:
    async with served(client, aliases=["gpt-9", "org/other"], max_new_tokens=1) as gateway, gateway.openai() as openai:
        listed = [one.id async for one in openai.models.list() if one.architecture["output_modalities"] == ["text"]]
        assert listed == [model, "gpt-9", "org/other"]
        assert (await openai.models.retrieve("org/other")).id == "org/other"
        assert (await openai.chat.completions.create(model="gpt-9", messages=HELLO)).choices
        with pytest.raises(sdk.NotFoundError, match="'gpt-9' or 'org/other'"):
            await openai.completions.create(model="gpt-8", prompt="the")
    assert (await http.post("/v1/completions", json={"prompt": "the", "max_tokens": 1})).json()["model"] == model


@pytest.mark.faults("sessions")
async def test_cors_allows_only_the_configured_origins(client: SwarmClient, http: httpx.AsyncClient) -> None:
    ours, theirs = ({"Origin": f"https://{name}.example.org"} for name in ("chat", "other"))
    wants = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization,x-stainless-os"}
    async with (
        served(client, api_key="key", cors_origins=["https://chat.example.org"]) as gateway,
        httpx.AsyncClient(base_url=gateway.url) as asked,
    ):
        allowed = await asked.options("/v1/chat/completions", headers=ours | wants)
        assert (allowed.status_code, allowed.headers["Access-Control-Allow-Origin"]) == (200, ours["Origin"])
        models = await asked.get("/v1/models", headers=ours | {"Authorization": "Bearer key"})
        assert models.headers["Access-Control-Allow-Origin"] == ours["Origin"]
        assert (await asked.options("/v1/chat/completions", headers=theirs | wants)).status_code == 400
    assert "Access-Control-Allow-Origin" not in (await http.get("/v1/models", headers=ours)).headers
    with pytest.raises(UsageError, match="not an origin"):
        server.require_origins(["https://chat.example.org/"])


async def test_wrong_paths_and_methods_are_refused_and_the_v1_prefix_is_optional(http: httpx.AsyncClient, model: str) -> None:
    assert "does not offer POST /chat" in error_of(await http.post("/chat", json={}), 404)["message"]
    refused = await http.get("/v1/completions")
    error_of(refused, 405)
    assert refused.headers["Allow"] == "POST"
    assert (await http.get("/models")).json() == (await http.get("/v1/models")).json()
    assert (await http.post("/completions", json={"prompt": "the", "max_tokens": 1})).status_code == 200


async def test_repeated_and_trailing_slashes_are_ignored(http: httpx.AsyncClient, model: str) -> None:
    """A base URL that ends in a slash produces a doubled one."""
    for path in ("/v1//models", "/v1///models/", "/v1/models"):
        assert (await http.get(path)).json()["data"][0]["id"] == model
    for path in ("/v1//completions", "/v1/completions/"):
        asked = {"model": model, "prompt": "the", "max_tokens": 1}
        assert (await http.post(path, json=asked)).status_code == 200


async def test_get_routes_also_answer_head(http: httpx.AsyncClient) -> None:
    for path in ("/health", "/ready", "/v1/models", "/"):
        got, head = await http.get(path), await http.head(path)
        assert (head.status_code, head.content) == (200, b"")
        assert head.headers["Content-Length"] == got.headers["Content-Length"]
    assert (await http.head("/v1/completions")).status_code == 405


async def test_a_refusal_is_logged_without_the_request_content(
    http: httpx.AsyncClient, model: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "dsd_client")
    await http.post("/v1/completions", json={"model": model, "prompt": "secret", "max_tokens": "secret"})
    await http.post("/v1/completions", json={"model": "secret", "prompt": "secret"})
    await http.post("/v1/completions", json={"model": model, "prompt": ["secret"] * 1025, "secret": 5})
    await http.get("/completions%0Aforged")
    assert caplog.messages == [
        "refused POST /v1/completions from 127.0.0.1: 400, invalid_value, max_tokens",
        "refused POST /v1/completions from 127.0.0.1: 404, model_not_found, model",
        "refused POST /v1/completions from 127.0.0.1: 400, invalid_value, prompt",
        "refused GET /completions%0Aforged from 127.0.0.1: 404, not_found_error",
    ]


@pytest.mark.faults("sessions")
async def test_a_missing_or_wrong_api_key_returns_401(client: SwarmClient) -> None:
    async with served(client, api_key="the right one") as gateway, httpx.AsyncClient(base_url=gateway.url) as http:
        for headers in ({}, {"Authorization": "Bearer wrong"}, {"Authorization": "Basic dGhlIHJpZ2h0IG9uZQ=="}):
            for path in ("/v1/models", "/metrics"):
                refused = await http.get(path, headers=headers)
                assert error_of(refused, 401)["code"] == "invalid_api_key"
                assert refused.headers["WWW-Authenticate"] == "Bearer"
        assert (await http.get("/health")).status_code == 200
        async with gateway.openai("the right one") as openai:
            said = await openai.completions.create(model=gateway.model, prompt="the", max_tokens=1)
            assert said.usage is not None
        with pytest.raises(sdk.AuthenticationError):
            async with gateway.openai("the wrong one") as openai:
                await openai.completions.create(model=gateway.model, prompt="the", max_tokens=1)


async def test_without_a_key_only_loopback_host_headers_are_accepted(
    served_gateway: ServedGateway, client: SwarmClient
) -> None:
    port = served_gateway.url.rpartition(":")[2]
    async with httpx.AsyncClient(base_url=served_gateway.url) as http:
        for host in (f"localhost:{port}", f"127.0.0.1:{port}", f"[::1]:{port}", "localhost", "127.8.9.1"):
            assert (await http.get("/health", headers={"Host": host})).status_code == 200
        for host in (f"evil.example:{port}", "localhost.evil.example", "127.0.0.1.evil.example:80"):
            error_of(await http.get("/health", headers={"Host": host}), 403)
    async with served(client, api_key="k") as gateway, httpx.AsyncClient(base_url=gateway.url) as http:
        assert (await http.get("/health", headers={"Host": "gateway.example"})).status_code == 200


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "gateway.example"])
def test_a_key_is_required_beyond_loopback(host: str) -> None:
    with pytest.raises(UsageError, match="--api-key"):
        server.require_key_beyond_loopback(host, None)
    for unusable in ("", "schlüssel"):
        with pytest.raises(UsageError, match="ASCII"):
            server.require_key_beyond_loopback(host, unusable)
    server.require_key_beyond_loopback(host, "k")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.9.1", "::1", "localhost"])
def test_no_key_is_required_on_loopback(host: str) -> None:
    server.require_key_beyond_loopback(host, None)


def test_listening_on_a_port_in_use_is_refused_with_advice() -> None:
    with http_server.listen("127.0.0.1", 0) as taken, pytest.raises(AddressInUse, match="try another"):
        http_server.listen("127.0.0.1", taken.getsockname()[1])


@pytest.mark.faults("sessions")
async def test_every_key_in_the_file_is_accepted_and_comments_are_not(client: SwarmClient, tmp_path: Path) -> None:
    file = tmp_path / "keys"
    file.write_text("# team\nfirst#key\n\n#\n #revoked\n second  # laptop\n# page\fthird\n")
    async with served(client, api_keys=read_keys(file)) as gateway, httpx.AsyncClient(base_url=gateway.url) as http:
        refused = dict.fromkeys(["#", "# team", "#revoked", "revoked", "first", "third"], 401)
        for key, status in {"first#key": 200, "second": 200, **refused}.items():
            assert (await http.get("/v1/models", headers={"Authorization": f"Bearer {key}"})).status_code == status


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_utf_16_boms_and_crlf_are_accepted_in_a_key_file(encoding: str, tmp_path: Path) -> None:
    (file := tmp_path / "keys").write_bytes("first\r\nsecond\r\n".encode(encoding))
    assert read_keys(file) == ["first", "second"]


@pytest.mark.parametrize("content", ["", "\n \n", "schlüssel\n", "# only\n#comments\n"])
def test_a_key_file_without_a_valid_key_is_refused(content: str, tmp_path: Path) -> None:
    (file := tmp_path / "keys").write_text(content)
    with pytest.raises(UsageError, match="API key"):
        read_keys(file)


def test_a_key_with_a_space_is_refused_by_line_number_and_not_shown(tmp_path: Path) -> None:
    (file := tmp_path / "keys").write_text("# team\nfirst\nhunter2 laptop\n")
    with pytest.raises(UsageError, match="line 3 is not an API key") as refused:
        read_keys(file)
    assert "hunter2" not in str(refused.value)


@pytest.mark.faults("sessions")
async def test_host_names_are_case_insensitive(client: SwarmClient) -> None:
    async with served(client, cors_origins=["https://Chat.Example.org"]) as gateway, httpx.AsyncClient() as http:
        headers = {"Host": "LOCALHOST:4180", "Origin": "https://chat.example.org"}
        response = await http.get(f"{gateway.url}/v1/models", headers=headers)
    assert response.status_code == 200
    assert response.headers["access-control-allow-origin"] == "https://chat.example.org"
