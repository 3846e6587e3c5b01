"""Drives a headless Chromium over a pipe with the DevTools protocol: JSON messages, each ended by a zero byte."""

import asyncio
import base64
import itertools
import json
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from testbed.processes import KILL, spawn_async

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
SECONDS = 60.0
SWITCHES = [
    "--headless=new",
    *(["--no-sandbox"] if os.geteuid() == 0 else []),  # Chromium's sandbox refuses to run as root.
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-first-run",
    "--remote-debugging-pipe",
    "--window-size=1280,800",
]
LISTS_ARE_LOADED = "!document.querySelector(':is(ol, ul)[aria-busy=true]')"
CENTRE = """element => {
    element.scrollIntoView({block: 'nearest'});
    const {left, top, width, height} = element.getBoundingClientRect();
    const [x, y] = [left + width / 2, top + height / 2];
    return element.contains(document.elementFromPoint(x, y)) && {x, y};
}"""


class Browser:
    """One process. Use `async with`."""

    def __init__(self, directory: Path, *switches: str) -> None:
        self._directory = directory
        self._switches = switches
        self._numbers = itertools.count(1)
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._pages: dict[str, Page] = {}

    async def __aenter__(self) -> "Browser":
        assert CHROMIUM is not None
        (theirs_in, ours_out), (ours_in, theirs_out) = os.pipe(), os.pipe()
        # It reads from descriptor 3 and writes to 4.
        running = spawn_async(
            "bash", "-c", f'exec "$@" 3<&{theirs_in} 4>&{theirs_out}', "bash",
            CHROMIUM, *SWITCHES, *self._switches, f"--user-data-dir={self._directory}", "about:blank",
            stop=KILL,
            pass_fds=(theirs_in, theirs_out),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        self._cleanup = AsyncExitStack()
        self._process = await self._cleanup.enter_async_context(running)
        os.close(theirs_in)
        os.close(theirs_out)
        self._out = os.fdopen(ours_out, "wb", buffering=0)
        self._in = os.fdopen(ours_in, "rb", buffering=0)
        self._reader = asyncio.StreamReader(limit=1 << 26)
        loop = asyncio.get_running_loop()
        self._transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(self._reader), self._in)
        self._listening = asyncio.create_task(self._listen())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._out.close()  # which ends it
        async with self._cleanup:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._process.wait(), SECONDS)
        self._listening.cancel()
        await asyncio.gather(self._listening, return_exceptions=True)
        self._transport.close()

    @asynccontextmanager
    async def page(self, url: str) -> AsyncIterator["Page"]:
        """Open a page in a new profile, with empty storage."""
        context = (await self.call("Target.createBrowserContext"))["browserContextId"]
        try:
            yield await self.tab(url, context)
        finally:
            await self.call("Target.disposeBrowserContext", browserContextId=context)

    async def tab(self, url: str, context: str | None = None) -> "Page":
        """Open a page in the profile `context`, or in the one on the disk."""
        profile = {"browserContextId": context} if context else {}
        target = (await self.call("Target.createTarget", url="about:blank", **profile))["targetId"]
        session = (await self.call("Target.attachToTarget", targetId=target, flatten=True))["sessionId"]
        page = self._pages[session] = Page(self, session, context)
        for domain in ("Page", "Runtime", "Log"):
            await page.call(f"{domain}.enable")
        await page.call("Page.navigate", url=url)
        await page.until("document.readyState === 'complete' && location.href !== 'about:blank'")
        await page.until(LISTS_ARE_LOADED)
        return page

    async def call(self, method: str, session: str | None = None, **params: Any) -> dict[str, Any]:
        number = next(self._numbers)
        answer = self._answers[number] = asyncio.get_running_loop().create_future()
        message = {"id": number, "method": method, "params": params, **({"sessionId": session} if session else {})}
        self._out.write(json.dumps(message).encode() + b"\0")
        return await asyncio.wait_for(answer, SECONDS)

    async def _listen(self) -> None:
        while True:
            message = json.loads((await self._reader.readuntil(b"\0"))[:-1])
            if "id" in message:
                self._answer(message)
            elif message.get("sessionId") in self._pages:
                self._pages[message["sessionId"]].on_event(message["method"], message["params"])

    def _answer(self, message: dict[str, Any]) -> None:
        waiting = self._answers.pop(message["id"])
        if waiting.done():
            return
        if "error" in message:
            waiting.set_exception(RuntimeError(message["error"]["message"]))
        else:
            waiting.set_result(message["result"])


class Page:
    """A tab. `complaints` collects uncaught exceptions, failed requests and content security policy violations."""

    def __init__(self, browser: Browser, session: str, context: str | None) -> None:
        self.context = context
        self.complaints: list[str] = []
        self._browser = browser
        self._session = session
        self._loaded = asyncio.Event()

    async def call(self, method: str, **params: Any) -> dict[str, Any]:
        return await self._browser.call(method, self._session, **params)

    async def evaluate(self, expression: str) -> Any:
        answer = await self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    async def until(self, expression: str, seconds: float = SECONDS) -> None:
        """Wait for an expression to hold."""
        deadline = asyncio.get_running_loop().time() + seconds
        while not await self._holds(expression):
            assert asyncio.get_running_loop().time() < deadline, (expression, self.complaints)
            await asyncio.sleep(0.02)

    async def _holds(self, expression: str) -> bool:
        try:
            return await self.evaluate(f"!!({expression})")
        except RuntimeError as error:
            if "navigated" not in str(error):  # The page may redirect itself during a poll.
                raise
            return False

    async def reload(self) -> None:
        self._loaded.clear()
        await self.call("Page.reload")
        await asyncio.wait_for(self._loaded.wait(), SECONDS)
        await self.until(LISTS_ARE_LOADED)

    async def texts(self, selector: str) -> list[str]:
        return await self.evaluate(f"[...document.querySelectorAll({selector!r})].map(one => one.textContent)")

    async def click(self, selector: str, times: int = 1) -> None:
        """Click the last match with the mouse. Fails if it is hidden or covered."""
        point = await self.evaluate(f"({CENTRE})([...document.querySelectorAll({selector!r})].at(-1))")
        assert point, f"{selector} is not visible"
        await self.call("Input.dispatchMouseEvent", type="mouseMoved", **point)
        for count in range(1, times + 1):
            for kind in ("mousePressed", "mouseReleased"):
                await self.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=count, **point)

    async def resize(self, width: int, height: int, scale: float = 1) -> None:
        size = {"width": width, "height": height, "deviceScaleFactor": scale}
        await self.call("Emulation.setDeviceMetricsOverride", **size, mobile=width < 500)
        # The call returns before the new layout is drawn, and a click would land where its target used to be.
        await self.evaluate("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")

    async def screenshot(self) -> bytes:
        return base64.b64decode((await self.call("Page.captureScreenshot", format="png"))["data"])

    async def type(self, text: str) -> None:
        await self.call("Input.insertText", text=text)

    async def press_enter(self) -> None:
        key = {"key": "Enter", "code": "Enter", "windowsVirtualKeyCode": 13}
        await self.call("Input.dispatchKeyEvent", type="keyDown", text="\r", **key)
        await self.call("Input.dispatchKeyEvent", type="keyUp", **key)

    async def press_escape(self) -> None:
        for kind in ("rawKeyDown", "keyUp"):
            await self.call("Input.dispatchKeyEvent", type=kind, key="Escape", code="Escape", windowsVirtualKeyCode=27)

    def on_event(self, method: str, params: dict[str, Any]) -> None:
        if method == "Page.loadEventFired":
            self._loaded.set()
        if method == "Runtime.exceptionThrown":
            self.complaints.append(str(params["exceptionDetails"]))
        if method == "Log.entryAdded" and params["entry"]["level"] == "error":
            self.complaints.append(params["entry"]["text"])
