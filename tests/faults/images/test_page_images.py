"""Images on the web page in Chromium: attached, pasted and dropped, and kept across a reload. The answers are scripted."""

import base64
from unittest.mock import AsyncMock

import pytest_asyncio
from PIL import Image

from dsd_client.processing.images.files import MAX_IMAGES, file_bytes
from tests.client.gateway.chat_page import (
    browser,
    exchange,
    last_messages,
    next_frames,
    page,
    ready_page,
    script_answers,
    send,
    stream,
    until_listed,
)
from tests.client.gateway.conftest import client, served, served_gateway
from tests.client.gateway.page_storage import open_stored
from tests.client.processing.images.test_decoding import BLUE, RED, corners, near, picture, saved
from tests.faults.test_page import VERSION_1
from tests.faults.test_page_machines import assert_fits, is_visible, until_text

__all__ = ["browser", "client", "page", "served_gateway"]

SMALL = saved(picture(), "PNG")


@pytest_asyncio.fixture(loop_scope="session")
async def seeing(browser, client, monkeypatch):
    """The page of a gateway whose model takes images."""
    monkeypatch.setattr(client, "takes_images", AsyncMock(return_value=True))
    async with served(client) as gateway, ready_page(browser, gateway) as opened:
        yield opened
        assert opened.complaints == []


async def attach(page, *paths):
    field = (await page.call("Runtime.evaluate", expression="document.getElementById('files')"))["result"]["objectId"]
    await page.call("DOM.setFileInputFiles", files=list(map(str, paths)), objectId=field)


async def paste(page, content, copies=1, **texts):
    await page.evaluate(f"""{{
        const clipboardData = new DataTransfer();
        const bytes = Uint8Array.from(atob('{base64.b64encode(content).decode()}'), (each) => each.charCodeAt(0));
        for (let copy = 0; copy < {copies}; copy++) clipboardData.items.add(new File([bytes], 'a.png', {{type: 'image/png'}}));
        for (const [type, text] of Object.entries({texts})) clipboardData.setData(`text/${{type}}`, text);
        document.getElementById('message').dispatchEvent(new ClipboardEvent('paste', {{clipboardData, cancelable: true}}));
    }}""")


async def drop(page, path):
    data = {"items": [], "files": [str(path)], "dragOperationsMask": 1}
    for kind in ("dragEnter", "dragOver", "drop"):
        await page.call("Input.dispatchDragEvent", type=kind, x=600, y=300, data=data)


async def until_shown(page, selector, count):
    await page.until(f"[...document.querySelectorAll('{selector} img')].filter(one => one.naturalWidth).length === {count}")


async def start(page, message):
    """Send a message, and return the user messages of its request."""
    await script_answers(page)
    await send(page, message)
    return [content for role, content in await last_messages(page) if role == "user"]


async def test_attached_pasted_and_dropped_images_are_sent_and_survive_a_reload(seeing, tmp_path):
    exif = Image.Exif()
    exif[0x0112] = 6
    (photo := tmp_path / "photo.jpg").write_bytes(saved(picture().resize((4000, 3000)), "JPEG", exif=exif))
    (dropped := tmp_path / "a.webp").write_bytes(saved(picture(), "WEBP"))
    assert await is_visible(seeing, "#attach")
    await attach(seeing, photo)
    await paste(seeing, SMALL)
    await drop(seeing, dropped)
    await paste(seeing, SMALL)
    await until_shown(seeing, "#attachments", 4)
    await seeing.click("#attachments .remove")
    await until_shown(seeing, "#attachments", 3)
    await assert_fits(seeing, "attachments")

    [content] = await start(seeing, "What differs?")
    files = [file_bytes(part["image_url"]["url"]) for part in content[:3]]
    assert corners(files[0]) == ((1773, 2364), near(RED), near(BLUE))
    assert (files[1:], content[3:]) == ([SMALL, dropped.read_bytes()], [{"type": "text", "text": "What differs?"}])
    await stream(seeing, b": encode 1/3\n\n", end=False)
    await until_text(seeing, ".prefill", "Encoding images: 1 of 3 tiles")
    await stream(seeing, b": encode 2/3\n: the CPU encodes <b>\n\n", end=False)
    await until_text(seeing, ".prefill + .hint", "Slow: the CPU encodes <b>.")
    await stream(seeing, "The first one is upright.")
    assert await seeing.texts("#attachments li") == []

    await seeing.reload()
    await until_shown(seeing, ".images", 3)
    await seeing.until("document.querySelector('#ready.yes')")
    await assert_fits(seeing, "thumbnails")
    assert await start(seeing, "Why?") == [content, "Why?"]
    await stream(seeing, "EXIF.")


async def test_an_image_needs_no_text(seeing):
    await paste(seeing, SMALL)
    [content] = await start(seeing, "")
    assert [part["type"] for part in content] == ["image_url"]
    await stream(seeing, "A flag.")
    await until_listed(seeing, "Image")


async def test_an_image_that_the_browser_had_lost_becomes_a_note(seeing):
    saved = VERSION_1.replace('"prompt": "hi",', '"prompt": "hi", "images": ["a1.x7"],')
    await open_stored(seeing, {"localStorage": {"dsd.conversation.a1": saved}}, "a1")
    await until_text(seeing, ".images .hint", "This image is no longer stored.")
    await seeing.until("document.querySelector('#ready.yes')")
    assert "no longer shown" in (await start(seeing, "Sure?"))[0]


async def test_invalid_or_too_many_attachments_get_a_notice(seeing):
    await paste(seeing, SMALL, plain="a cell", html="<td>a cell</td>")
    await paste(seeing, b"no image")
    await seeing.until("document.getElementById('notice').textContent.startsWith('a.png is not an image')")
    assert await seeing.texts("#attachments li") == []
    await paste(seeing, SMALL, copies=MAX_IMAGES + 1)
    await until_text(seeing, "#notice", f"A message can have at most {MAX_IMAGES} images.")
    await until_shown(seeing, "#attachments", MAX_IMAGES)
    await assert_fits(seeing, "many-attachments")
    assert await seeing.evaluate("message.offsetWidth === attachments.offsetWidth")


async def test_a_text_only_model_refuses_images_and_old_conversations_still_open(page):
    await open_stored(page, {"localStorage": {"dsd.conversation.a1": VERSION_1}}, "a1")
    await page.until("document.querySelector('#ready.yes')")
    await paste(page, SMALL)
    await next_frames(page)
    assert (await page.texts("#notice"), await page.texts("#attachments li")) == (["This model reads only text."], [])
    await exchange(page, "more", "Yes")
    assert [content for _, content in await last_messages(page)] == ["Be brief.", "hi", "Hello", "more"]
