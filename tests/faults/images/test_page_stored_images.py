"""A conversation with an image, as the page of commit 0d49802 stored it, opens in Chromium."""

import json

from tests.client.gateway.chat_page import browser, page
from tests.client.gateway.conftest import client, served_gateway
from tests.client.gateway.page_storage import open_stored
from tests.faults.test_page import VERSION_1
from tests.stored_formats.test_0d49802 import FROZEN

__all__ = ["browser", "client", "page", "served_gateway"]

STORE = """new Promise((done) => {
    const request = indexedDB.open('dsd', 1);
    request.onupgradeneeded = () => request.result.createObjectStore('images');
    request.onsuccess = () => {
        const transaction = request.result.transaction('images', 'readwrite');
        const bytes = Uint8Array.from(atob('%s'), (character) => character.charCodeAt(0));
        transaction.objectStore('images').put(new Blob([bytes], {type: 'image/png'}), 'a1.x7');
        transaction.oncomplete = () => done(request.result.close());
    };
})"""


async def test_a_stored_image_is_shown(page):
    (chat,) = (FROZEN / "home" / "client" / "talks").iterdir()
    await page.evaluate(STORE % json.loads(chat.read_text())["messages"][0]["images"][0]["url"].partition(",")[2])
    saved = VERSION_1.replace('"prompt": "hi",', '"prompt": "hi", "images": ["a1.x7"],')
    await open_stored(page, {"localStorage": {"dsd.conversation.a1": saved}}, "a1")
    await page.until("document.querySelector('.turn img')?.naturalWidth === 2")
