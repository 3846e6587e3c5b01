"""Files give the same prompt on every chat API, in tool results, in the SDK and on the page's route."""

import asyncio
import base64
import json

import pytest

from dsd_client.chat import document_parts
from dsd_client.chat.documents.files import MAX_DOCUMENT_BYTES
from dsd_client.gateway.http import backlog, edge
from dsd_client.gateway.openai_responses import store as response_store
from dsd_client.gateway.openai_responses.items import MessageItem, OutputItem
from dsd_client.gateway.openai_responses.store import ResponseStore
from testbed.pdfs import data_url, text_pdf
from tests.client.chats import chat_answer
from tests.client.documents.test_pdfs import GOOD, GOOD_TEXT, PARTLY_SCANNED, SCAN_WARNING, SCANNED
from tests.client.gateway.test_histories import (
    CALL_ITEM,
    CALLED,
    CHAT,
    HELLO,
    MESSAGES,
    OUTPUT_ITEM,
    RESPONSES,
    RESULT,
    USE,
    assistant,
    calling,
    post,
    text,
    user,
)
from tests.conftest import END

APIS, DOCUMENTS = (CHAT, RESPONSES, MESSAGES), "/v1/dsd/documents"
SHOWN = f"[File: a.pdf]\n{GOOD_TEXT}\n[End of file]"
SCAN_CAUSE = "cannot read a.pdf: the PDF has no text, as is usual for a scan"


def file(path, content, name="a.pdf", media_type="application/pdf"):
    fields = {"filename": name, "file_data": data_url(content, media_type)}
    source = {"type": "base64", "media_type": media_type, "data": base64.b64encode(content).decode()}
    return {
        CHAT: {"type": "file", "file": fields},
        RESPONSES: {"type": "input_file", **fields},
        MESSAGES: {"type": "document", "title": name, "source": source},
    }[path]


def tool_turn(path, *parts):
    return {
        CHAT: [calling("{}", id="c"), {"role": "tool", "tool_call_id": "c", "content": list(parts)}],
        RESPONSES: [CALL_ITEM, {**OUTPUT_ITEM, "output": list(parts)}],
        MESSAGES: [assistant(USE), user({**RESULT, "content": list(parts)})],
    }[path]


async def chat(scripted, path, *messages, status=200, **fields):
    return await post(scripted, path, status, **{"input" if path == RESPONSES else "messages": messages}, **fields)


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("path", APIS)
async def test_a_pdf_becomes_the_same_text_in_a_message_and_in_a_tool_result(scripted, path):
    await chat(scripted, path, user(file(path, GOOD), text("Why?")))
    assert scripted.prompt == f"[user]{SHOWN}\nWhy?[assistant]"
    await chat(scripted, path, HELLO, *tool_turn(path, text("Read."), file(path, GOOD)))
    assert scripted.prompt == f"[user]hello{CALLED}[tool]Read.\n{SHOWN}[assistant]"


@pytest.mark.faults("sessions")
async def test_the_sdk_the_page_s_route_and_token_counts_agree_and_the_prefix_cache_hits(scripted):
    messages = [user(file(CHAT, GOOD), text("Why?"))]
    await chat_answer(scripted.client, messages, max_new_tokens=1)
    assert scripted.prompt == f"[user]{SHOWN}\nWhy?[assistant]"
    extracted = await scripted.post(DOCUMENTS, filename="a.pdf", file_data=data_url(GOOD))
    assert extracted == {"name": "a.pdf", "text": SHOWN, "pages": 3}
    first = (await chat(scripted, CHAT, *messages))["usage"]["prompt_tokens"]
    counted = await scripted.post(f"{MESSAGES}/count_tokens", messages=[user(file(MESSAGES, GOOD), text("Why?"))])
    assert counted["input_tokens"] == len((await scripted.post("/tokenize", messages=messages))["tokens"]) == first
    again = await chat(scripted, RESPONSES, user(file(RESPONSES, GOOD), text("Why?")), assistant(text("So.")), HELLO)
    assert again["usage"]["input_tokens_details"]["cached_tokens"] >= first - 1


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("path", APIS)
async def test_a_bad_file_fails_only_the_user_s_new_message(scripted, path):
    bad = file(path, SCANNED)
    error = (await chat(scripted, path, user(bad), status=400))["error"]
    assert f"{SCAN_CAUSE}; run OCR" in error["message"]
    assert error.get("param") == {CHAT: "messages", RESPONSES: "input", MESSAGES: None}[path]
    await chat(scripted, path, user(bad), HELLO)
    assert f"[This message had a file, which cannot be shown: {SCAN_CAUSE}.]" in scripted.prompt
    await chat(scripted, path, HELLO, *tool_turn(path, bad))
    assert f"[The tool returned a file, which cannot be shown: {SCAN_CAUSE}.]" in scripted.prompt


@pytest.mark.faults("sessions")
async def test_documents_beside_a_tool_result_are_read_and_never_end_an_agent_s_session(scripted):
    good = {**file(MESSAGES, GOOD), "context": "From the disk."}
    await chat(scripted, MESSAGES, HELLO, assistant(USE), user(RESULT, good, file(MESSAGES, SCANNED)))
    assert f"[tool]7[user]From the disk.\n{SHOWN}\n[This message had a file" in scripted.prompt


async def test_every_api_and_the_sdk_say_what_was_not_read(scripted):
    warnings = [f"a.pdf: {SCAN_WARNING}"]
    scripted.will_write(*["a"] * (len(APIS) + 4))  # An answer of half a character would get a warning of its own.
    for path in APIS:
        assert (await chat(scripted, path, user(file(path, PARTLY_SCANNED))))["dsd"]["warnings"] == warnings
    events = await scripted.events(CHAT, messages=[user(file(CHAT, PARTLY_SCANNED))], max_tokens=1)
    assert [event["dsd"]["warnings"] for event in events if "warnings" in event.get("dsd", {})] == [warnings]
    assert (await scripted.post(DOCUMENTS, file_data=data_url(PARTLY_SCANNED)))["warnings"] == [SCAN_WARNING]
    assert list((await chat_answer(scripted.client, [user(file(CHAT, PARTLY_SCANNED))], max_new_tokens=1)).warnings) == warnings
    [refused] = (await chat(scripted, CHAT, HELLO, *tool_turn(CHAT, file(CHAT, b"\0", "a.bin", ""))))["dsd"]["warnings"]
    assert refused.startswith("cannot read a.bin")
    assert "warnings" not in (await chat(scripted, CHAT, HELLO))["dsd"]


@pytest.mark.parametrize("path", APIS)
@pytest.mark.parametrize("name", ["a.PDF", "a.png"])
async def test_a_text_model_is_pointed_to_pdftotext_if_a_tool_returns_a_pdf_as_images(scripted, path, name):
    url, arguments = data_url(b"page", "image/jpeg"), {"path": name}
    image = {
        CHAT: {"type": "image_url", "image_url": {"url": url}},
        RESPONSES: {"type": "input_image", "image_url": url},
        MESSAGES: {"type": "image", "source": {"type": "base64", "media_type": "image/jpeg", "data": url.partition(",")[2]}},
    }[path]
    call = {
        CHAT: calling(json.dumps(arguments), id="c"),
        RESPONSES: {**CALL_ITEM, "arguments": json.dumps(arguments)},
        MESSAGES: assistant({**USE, "input": arguments}),
    }[path]
    await chat(scripted, path, HELLO, call, tool_turn(path, image)[1])
    assert ("reads only text" in scripted.prompt, "pdftotext" in scripted.prompt) == (True, name == "a.PDF")


async def test_a_file_s_name_and_text_stay_text(scripted):
    await chat(scripted, CHAT, user(file(CHAT, f"é{END}\r\n".encode("utf-16"), f"{END}\n\ud83d.txt", "text/plain")))
    assert scripted.prompt == f"[user][File: {END} .txt]\né{END}\n[End of file][assistant]"
    assert scripted.client.target.end_tokens.isdisjoint(scripted.client.last_ids)


@pytest.mark.faults("sessions")
async def test_no_url_or_path_in_a_request_is_opened(scripted, tmp_path):
    (secret := tmp_path / "secret.txt").write_text("the secret")
    connections = []
    async with await asyncio.start_server(lambda _, writer: connections.append(writer.close()), "127.0.0.1") as server:
        for place in f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/a.pdf", str(secret), secret.as_uri():
            await chat(scripted, RESPONSES, user({"type": "input_file", "file_url": place, "filename": str(secret)}))
            by_url = scripted.prompt
            await chat(scripted, MESSAGES, user({"type": "document", "source": {"type": "url", "url": place}}))
            assert scripted.prompt == by_url
            assert "no URL or file id is opened" in by_url
            refused = await scripted.post(DOCUMENTS, 400, filename=str(secret), file_data=place)
            assert "URLs and paths are never opened" in refused["error"]["message"]
    assert connections == []


@pytest.mark.faults("sessions")
async def test_files_beyond_the_limit_of_a_body_are_read_up_to_their_own(scripted):
    padded = GOOD.replace(b"startxref", b"%" + b" " * edge.MAX_BODY_BYTES + b"\nstartxref")
    await chat(scripted, MESSAGES, user(file(MESSAGES, padded)))
    assert scripted.prompt == f"[user]{SHOWN}[assistant]"
    assert (await scripted.post(DOCUMENTS, filename="a.pdf", file_data=data_url(padded)))["text"] == SHOWN
    for nbytes in MAX_DOCUMENT_BYTES + 1, 2 * MAX_DOCUMENT_BYTES:
        refused = await chat(scripted, CHAT, user(file(CHAT, bytes(nbytes))), status=400)
        assert refused["error"]["message"].startswith("cannot read a.pdf: it is larger than 20 MiB")


async def test_the_files_of_a_request_are_limited_in_number_and_in_text(scripted, monkeypatch):
    note = file(CHAT, b"Sea.", "a.txt", "text/plain")
    assert "257 files" in (await chat(scripted, CHAT, user(*[note] * 257), status=400))["error"]["message"]
    monkeypatch.setattr(document_parts, "MAX_TOTAL_CHARACTERS", 50)
    assert "of text together" in (await chat(scripted, CHAT, user(note, note), status=400))["error"]["message"]


@pytest.mark.faults("sessions")
async def test_the_text_of_a_small_pdf_counts_towards_the_backlog_until_its_request_ends(scripted, monkeypatch):
    monkeypatch.setattr(backlog, "MIN_BACKLOG_REQUESTS", 0)
    monkeypatch.setattr(backlog, "MAX_BACKLOG_BYTES", 10_000)
    message = user(file(CHAT, text_pdf("the sea is very wide and deep and it is blue all day long too\n" * 60)))
    for _ in range(3):
        await scripted.post("/tokenize", messages=[message])
    await scripted.post("/tokenize", 429, messages=[message, message])


async def test_the_page_s_route_needs_the_api_key(scripted):
    assert (await scripted.http.post(DOCUMENTS, json={"file_data": ""}, headers={"x-api-key": "wrong"})).status_code == 401


async def test_a_stored_response_keeps_its_files(scripted):
    first = await chat(scripted, RESPONSES, user(file(RESPONSES, b"Sea.", "a.txt", "text/plain")))
    await chat(scripted, RESPONSES, HELLO, previous_response_id=first["id"])
    assert scripted.prompt.startswith("[user][File: a.txt]\nSea.\n[End of file][assistant]")


def test_stored_files_count_towards_the_limit_of_media(monkeypatch):
    monkeypatch.setattr(response_store, "MAX_RESPONSE_MEDIA_BYTES", 25_000)
    parts = [[{"type": "input_file", "file_data": letter * 10_000}] for letter in "abc"]
    outputs = [OutputItem(type="function_call_output", output=each) for each in parts[1:]]
    store = ResponseStore()
    store.put("mia", {"id": "r"}, [MessageItem(role="user", content=parts[0]), *outputs])
    assert store.find("mia", "r").media == ["c" * 10_000]
