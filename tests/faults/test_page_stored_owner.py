"""The owner's key, as the page of commit 187da2ea stored it, is read in Chromium."""

import pytest

from tests.client.gateway.chat_page import browser, page
from tests.client.gateway.conftest import client, served_gateway
from tests.stored_formats.test_187da2ea import FROZEN

pytestmark = pytest.mark.faults("web")

__all__ = ["browser", "client", "page", "served_gateway"]

LOAD = "import(new URL('storage.js', document.querySelector('script[type=module]').src)).then((each) => each.loadOwnerKey())"


async def test_a_stored_owners_key_is_found(page):
    await page.evaluate(f"void Object.assign(localStorage, {(FROZEN / 'local-storage.json').read_text()})")
    assert await page.evaluate(LOAD) == "fabcf92db5c5acfaa062664772a0ff6e"
