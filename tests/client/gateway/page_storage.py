"""Reads and fills the web page's storage in Chromium, without the page's own code."""

import asyncio
import json

from tests.client.gateway.browser import SECONDS

OPEN = """(name, ...stores) => new Promise((done) => {
    const request = indexedDB.open(name, 1);
    request.onupgradeneeded = () => stores.forEach((store) => request.result.createObjectStore(store));
    request.onsuccess = () => done(request.result);
})"""
READ = f"""async (name) => {{
    const database = await ({OPEN})('dsd.conversations', 'headers', 'turns');
    const store = database.transaction(name).objectStore(name);
    const [keys, values] = [store.getAllKeys(), store.getAll()];
    await new Promise((done) => (values.onsuccess = done));
    database.close();
    return JSON.stringify(keys.result.map((key, index) => [key, values.result[index]]));
}}"""
WRITE = f"""async (name, stores, convert) => {{
    const database = await ({OPEN})(name, ...Object.keys(stores));
    const transaction = database.transaction(Object.keys(stores), 'readwrite');
    for (const [store, records] of Object.entries(stores)) {{
        for (const [key, value] of records) transaction.objectStore(store).put(convert(value), key);
    }}
    await new Promise((done) => (transaction.oncomplete = done));
    database.close();
}}"""


async def records(page, store):
    """Return the [key, value] pairs of the store `headers` or `turns`."""
    return json.loads(await page.evaluate(f"({READ})({store!r})"))


async def saved_turns(page):
    return [turn for _, turn in await records(page, "turns")]


async def until_saved(page, *contents):
    """Wait until the saved turns of all conversations have these answers, in any order."""
    async with asyncio.timeout(SECONDS):
        while sorted(turn["content"]["text"] for turn in await saved_turns(page)) != sorted(contents):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def version_1_keys(page):
    return await page.evaluate("Object.keys(localStorage).filter(key => key.startsWith('dsd.conversation.')).sort()")


async def restore(page, frozen):
    """Put the content of a `browser.json` into the storage."""
    texts = {"images": list(frozen.get("indexedDB", {}).items())}
    await page.evaluate(f"({WRITE})('dsd', {json.dumps(texts)}, (text) => new Blob([text]))")
    if stores := frozen.get("dsd.conversations"):
        await page.evaluate(f"({WRITE})('dsd.conversations', {json.dumps(stores)}, (value) => value)")
    for name in "localStorage", "sessionStorage":
        await page.evaluate(f"void Object.assign({name}, {json.dumps(frozen.get(name, {}))})")


async def lose_attachments(page):
    await page.evaluate("new Promise((done) => (indexedDB.deleteDatabase('dsd').onsuccess = () => done()))")
