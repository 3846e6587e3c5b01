"""The jobs that go through the routes of the web page, as a guest with a cookie."""

from typing import Any

from benchmarks.features.dialects import Json
from benchmarks.features.rig import Run, Server, require, require_output
from dsd_client.gateway.auth.owner import PAGE_HEADER

CHATS = "/v1/dsd/chats"
ANSWER_WORDS = 300


async def _new_guest(run: Run) -> Server:
    server = await run.server()
    server.http.cookies.clear()
    await _call(server, "/session", {})
    return server


async def _call(server: Server, path: str, body: Json | None = None) -> Any:
    response = await server.http.request("GET" if body is None else "POST", CHATS + path, json=body, headers={PAGE_HEADER: "1"})
    require(response.is_success, response.text)
    return response


def _old_chat(run: Run, name: str, turns: int) -> Json:
    """Return a chat as a browser has stored it, with an origin for each word."""

    def output(words: int) -> Json:
        return {"text": run.prose(words), "origins": [["accepted", 5]] * words}

    fixed: Json = {"prompt": "And then?", "reasoning": output(0), "stats": {}, "route": [], "finish": "stop"}
    listed = [{**fixed, "content": output(ANSWER_WORDS)} for _ in range(turns)]
    return {"version": 2, "id": name, "updated": 1, "files": {}, "turns": listed}


async def stream(run: Run) -> None:
    server = await _new_guest(run)
    with run.timing(server):
        sent = await _call(server, "/messages", {"prompt": run.prose(5), "options": {"max_tokens": run.size}})
        events = await _call(server, f"/{sent.json()['id']}")
    require_output(events.text, run.size)


async def long_chat(run: Run, action: str) -> None:
    """Import a chat of `run.size` turns, and `open`, `export` or `continue` it."""
    server, chat = await _new_guest(run), _old_chat(run, "long", run.size)
    with run.timing(server):
        await _call(server, "/import", chat)
    if action == "import":
        answer = await _call(server, "/long")
    else:
        with run.timing(server):
            if action == "continue":
                await _call(server, "/messages", {"chat": "long", "prompt": "Go on.", "options": {"max_tokens": 16}})
            answer = await _call(server, "/long/export/md" if action == "export" else "/long")
    require(chat["turns"][-1]["content"]["text"] in answer.text, answer.text)
    require(action != "continue" or '"finish":"length"' in answer.text, answer.text)


async def many_chats(run: Run, action: str) -> None:
    """`list` or `search` so many chats. Only the oldest has the text searched for."""
    server, chats = await _new_guest(run), [_old_chat(run, f"c{index}", 1) for index in range(run.size)]
    chats[0]["turns"][0]["prompt"] = "Where is the lighthouse?"
    for chat in chats:
        await _call(server, "/import", chat)
    with run.timing(server):
        answer = (await (_call(server, "") if action == "list" else _call(server, "/search", {"query": "lighthouse"}))).json()
    require(len(answer["chats"]) == run.size if action == "list" else [hit["id"] for hit in answer] == ["c0"], answer)
