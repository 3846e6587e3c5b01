"""The web page's files, and its main paths in Chromium. The slower browser tests are in tests/faults/test_page.py."""

import asyncio
import re
from importlib.resources import files
from urllib.parse import urljoin

import httpx
import pytest

from dsd_client.gateway.models.waiting import is_public
from dsd_client.swarm.config import ClientConfig
from dsd_core.network.joining.join_code import JoinCode
from tests.client.gateway.chat_page import ask, browser, change_setting, exchange, page, script_answers, send, stream

__all__ = ["browser", "page"]

MARKDOWN = """\
## Sorting

Use **sorted** or `list.sort()`; see [the guide](https://example.org/sort) and setup.py.

1. first
2. second

```python
def larger(a, b):
    return a if a > b else b
```

| name | cost |
|---|--:|
| sort | 12 |
"""


async def test_a_chat_survives_a_reload_and_colours_are_a_toggle(page, served_gateway, openai):
    question = "how many shells does mia have?"
    messages = [{"role": "user", "content": question}]
    expected = await openai.chat.completions.create(model=served_gateway.model, messages=messages, temperature=0)
    await change_setting(page, "temperature", "0")
    await ask(page, question)
    assert await page.texts(".markdown.content") != [""]
    assert await page.texts("#turns :is(.accepted, .recovered, .bonus)") == []
    stats = await page.texts(".stats span")
    assert f"{expected.usage.completion_tokens}\xa0tokens" in stats
    assert any(re.fullmatch(r"TTFT [\d.]+\xa0m?s", field) for field in stats)

    await page.click("#colours")
    await page.reload()
    assert await page.texts(".user") == [question]
    assert "".join(await page.texts("#turns :is(.accepted, .recovered, .bonus)")) == expected.choices[0].message.content
    assert await page.texts(".stats span") == stats
    assert await page.evaluate("document.getElementById('temperature').value") == "0"


async def test_markdown_is_rendered_as_it_streams(page):
    await script_answers(page)
    await send(page, "sort")
    cut = MARKDOWN.index("    return")
    await stream(page, MARKDOWN[:cut], end=False)
    assert await page.texts("pre code") == ["def larger(a, b):"]
    await page.evaluate("getSelection().selectAllChildren(document.querySelector('.content strong'))")
    await stream(page, MARKDOWN[cut:])
    assert await page.evaluate("String(getSelection())") == "sorted"
    assert await page.texts(".content :is(h2, strong, p code, li)") == ["Sorting", "sorted", "list.sort()", "first", "second"]
    assert await page.texts("pre .hljs-keyword") == ["def", "return", "if", "else"]
    assert await page.texts("td.align-right") == ["12"]
    links = await page.evaluate("[...document.querySelectorAll('.content a')].map(a => [a.href, a.target, a.rel])")
    assert links == [["https://example.org/sort", "_blank", "noopener noreferrer"]]


@pytest.fixture
async def other_server():
    """A server of another origin. Yields its URL and the list of connections that it got."""
    connections = []

    def accept(reader, writer):
        connections.append(writer)
        writer.close()

    async with await asyncio.start_server(accept, "127.0.0.1") as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", connections


async def test_an_answer_runs_no_script_and_loads_no_image(page, other_server):
    url, connections = other_server
    stays_text = [
        "<script>window.ran = true</script>",
        "<img src=x onerror='window.ran = true'>",
        "<svg onload='window.ran = true'><style>body {display: none}</style>",
        "[click](javascript:window.ran=true)",
        "[click](JaVaScRiPt:window.ran=true)",
        "<javascript:window.ran=true>",
        "[click](data:text/html,x)",
        "[click](/v1/models)",
        "![pixel](data:image/png;base64,AAAA)",
    ]
    others = [
        "[entity](&#106;avascript:window.ran=true) [reference][1]\n\n[1]: javascript:window.ran=true",
        f'![secret"><b>]({url}/a.png) <img src="{url}/b.png"> [![nested]({url}/c.png)]({url}/d)',
        '```"><img src=x>\n</code><script>window.ran = true</script>\n```',
        "```html\n<script>window.ran = true</script>\n```",
    ]
    text = "\n\n".join(stays_text + others)
    await exchange(page, text, {"choices": [{"delta": {"reasoning_content": text}}]}, text)
    assert (await page.texts(".content p"))[: len(stays_text)] == stays_text
    assert '[image: secret"><b>]' in await page.texts(".content a")
    links = await page.evaluate("[...document.querySelectorAll('#turns a')].map(link => link.href)")
    assert all(link.startswith(f"{url}/") for link in links)
    for _ in ("Markdown", "token colours"):
        assert await page.texts(".user") == [text]
        assert await page.texts(":is(#turns, #conversations) :is(script, style, img, b, [onload], [onerror])") == []
        await page.click("#colours")
    assert await page.evaluate("window.ran") is None
    assert connections == []
    assert page.complaints == []  # The content security policy had nothing to block.

    # The policy would have blocked both.
    assert await page.evaluate(f"new Promise(done => Object.assign(new Image(), {{onerror: () => done(1), src: '{url}'}}))")
    assert await page.evaluate("try { document.body.innerHTML = '<b>' } catch (error) { error.name }") == "TypeError"
    assert connections == []
    page.complaints.clear()


async def test_every_file_is_served_locally_under_a_strict_policy(served_gateway):
    seen, pending = set(), ["/"]
    async with httpx.AsyncClient(base_url=served_gateway.url) as http:
        while pending:
            seen.add(path := pending.pop())
            found = (await http.get(path, headers={"Accept": "text/html, */*"})).raise_for_status()
            policy = found.headers["Content-Security-Policy"]
            assert "default-src 'none'" in policy
            assert "unsafe" not in policy
            assert found.headers["X-Content-Type-Options"] == "nosniff"
            named = re.findall(r'^(?:import .*?|.* (?:href|src)=)"([^"#$]+)"', found.text, re.MULTILINE)
            paths = set() if "/vendor/" in path else {urljoin(path, name) for name in named}
            assert all(each.startswith("/page/") for each in paths)
            pending += paths - seen
    static = files("dsd_client.gateway") / "static"
    others = "index.html", "vendor", "status.html", "status.css", "status.js"  # The status page has a server of its own.
    assert {f"/page/{file.name}" for file in static.iterdir() if file.name not in others} < seen


def test_vendored_libraries_have_their_version_and_licence():
    vendor = files("dsd_client.gateway") / "static" / "vendor"
    rows = re.findall(r"^\| `(\S+)` \| \S+ \| (\S+) \|.*\((\S+)\) \|$", (vendor / "README.md").read_text(), re.MULTILINE)
    assert {name for name, _, _ in rows} == {file.name for file in vendor.iterdir() if file.name.endswith("js")}
    for name, version, licence in rows:
        source = (vendor / name).read_text("utf-8")
        assert version in source[:200] or f'version:"{version}"' in source
        assert "Copyright" in (vendor / licence).read_text()


async def test_every_font_of_the_formulas_is_served(served_gateway):
    async with httpx.AsyncClient(base_url=f"{served_gateway.url}/page/vendor/") as http:
        fonts = re.findall(r"url\((\S+?\.woff2)\)", (await http.get("katex.min.css")).text)
        assert {(await http.get(font)).content[:4] for font in fonts} == {b"wOF2"}


def test_a_swarm_is_public_unless_it_has_a_code_or_no_tls(tmp_path):
    options = {"join": ("server.example.org",), "data_dir": tmp_path, "insecure_loopback": False}
    changes = {}, {"join": (JoinCode.generate().encode(),)}, {"insecure_loopback": True}
    assert [is_public(ClientConfig(**options | change)) for change in changes] == [True, False, False]


async def test_the_swarm_route_lists_peers_and_coverage(served_gateway, two_stages):
    async with httpx.AsyncClient(base_url=served_gateway.url) as http:
        swarm = (await http.get("/v1/dsd/swarm")).json()
    assert swarm["is_covered"]
    assert swarm["coverage"] == [1, 1, 1, 1]
    assert [peer["address"] for peer in swarm["peers"]] == two_stages.addresses
    assert [peer["layers"] for peer in swarm["peers"]] == [[0, 2], [2, 4]]
    assert all(peer["round_trip_seconds"] > 0 and peer["tokens_per_second"] is None for peer in swarm["peers"])
